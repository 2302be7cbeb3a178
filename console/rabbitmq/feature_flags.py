"""Those of RabbitMQ's feature flags that are true of quorumlog. They are always enabled."""

from typing import Final

from quorumlog.console.arguments import Json
from quorumlog.console.errors import invalid
from quorumlog.console.rabbitmq.call import ManagementCall

_FLAGS: Final = {
    "implicit_default_bindings": "The default exchange reaches every queue",
    "quorum_queue": "Quorum queues",
    "stream_filtering": "Filters for the consumers of a stream",
    "stream_queue": "Streams, over AMQP 0-9-1",
    "user_limits": "A limit on a user's connections",
    "virtual_host_metadata": "Descriptions and tags of virtual hosts",
}


async def list_flags(call: ManagementCall) -> list[Json]:
    """All flags. Frameworks read them at start, as a user without rights on the cluster."""
    return [
        {
            "name": name,
            "desc": description,
            "doc_url": "",
            "state": "enabled",
            "stability": "stable",
            "provided_by": "quorumlog",
        }
        for name, description in _FLAGS.items()
    ]


async def enable_flag(call: ManagementCall, name: str) -> None:
    """Succeed for a known flag. This changes nothing."""
    if name not in _FLAGS:
        raise invalid(f"quorumlog has no feature flag {name!r:.60}", f"its feature flags are {', '.join(_FLAGS)}")
