"""Those of RabbitMQ's feature flags that are true of quorumlog. The cluster's feature level turns them on."""

from typing import Final

from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.web.arguments import Json
from quorumlog.node.web.errors import invalid
from quorumlog.node.web.rabbitmq.call import ManagementCall
from quorumlog.proto import activity_pb2 as ap

_FLAGS: Final = {
    "implicit_default_bindings": (FeatureLevel.AMQP, "The default exchange reaches every queue"),
    "quorum_queue": (FeatureLevel.AMQP, "Quorum queues"),
    "stream_filtering": (FeatureLevel.AMQP_STREAMS, "Filters for the consumers of a stream"),
    "stream_queue": (FeatureLevel.AMQP_STREAMS, "Streams, over AMQP 0-9-1"),
    "user_limits": (FeatureLevel.GRANTS, "A limit on a user's connections"),
    "virtual_host_metadata": (FeatureLevel.VHOST_METADATA, "Descriptions and tags of virtual hosts"),
}


async def list_flags(call: ManagementCall) -> list[Json]:
    """All flags. Frameworks read them at start, as a user without rights on the cluster."""
    level = (await call.ask_own_node(ap.ActivityRequest())).feature_level
    return [
        {
            "name": name,
            "desc": description,
            "doc_url": "",
            "state": "enabled" if level >= needed else "disabled",
            "stability": "stable",
            "provided_by": "quorumlog",
        }
        for name, (needed, description) in _FLAGS.items()
    ]


async def enable_flag(call: ManagementCall, name: str) -> None:
    """Succeed for a flag that is on already. This changes nothing."""
    states = {one["name"]: one["state"] for one in await list_flags(call)}
    if name not in states:
        raise invalid(f"quorumlog has no feature flag {name!r:.60}", f"its feature flags are {', '.join(states)}")
    if states[name] != "enabled":
        raise invalid(f"{name} needs a higher feature level", "run quorumlog cluster upgrade")
