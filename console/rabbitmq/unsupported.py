"""Features of RabbitMQ that quorumlog lacks. Their lists are empty, and creating one is refused with the reason."""

from collections.abc import Awaitable, Callable
from typing import Final, NoReturn

from quorumlog.console.arguments import Json
from quorumlog.console.errors import HttpError, invalid
from quorumlog.console.rabbitmq.call import ManagementCall, not_found

_ALTERNATIVES: Final = {
    "shovels": "to move messages from RabbitMQ, run the shovel there",
    "federation": "to copy topics to another cluster, see quorumlog mirror",
    "operator policies": "put the limits into a policy",
    "runtime parameters": "use /api/policies, /api/vhost-limits or the node's settings",
    "global parameters": "leave this one out",
    "setting for the cluster's name": "the name is made from the cluster's id",
    "tracing of virtual hosts": "set tracing to false, and bind a queue to the exchanges that you want to watch",
    "deletion protection": "give the right to delete virtual hosts to fewer users",
}
_COMPONENTS: Final = {"shovel": "shovels", "federation-upstream": "federation", "federation-upstream-set": "federation"}


def refusal(feature: str) -> HttpError:
    """The error for an attempt to use a feature."""
    return invalid(f"quorumlog has no {feature}", _ALTERNATIVES[feature])


def refuse(feature: str) -> Callable[..., Awaitable[None]]:
    """Return a handler that refuses every request."""

    async def handler(_: ManagementCall, *_segments: str) -> None:
        raise refusal(feature)

    return handler


async def empty(call: ManagementCall, vhost: str | None = None) -> list[Json]:
    """The list of the cluster, or of a virtual host that exists."""
    if vhost is not None:
        await call.topology(vhost)
    return []


async def missing(_: ManagementCall, *_segments: str) -> NoReturn:
    """GET or DELETE of a single object."""
    raise not_found()


async def list_parameters(call: ManagementCall, _component: str, vhost: str | None = None) -> list[Json]:
    """The parameters of one component, such as `shovel`."""
    return await empty(call, vhost)


async def put_parameter(_: ManagementCall, component: str, _vhost: str, _name: str) -> NoReturn:
    """Shovels and federation are created as parameters."""
    raise refusal(_COMPONENTS.get(component, "runtime parameters"))
