"""What the handlers share: the request with its account, and RabbitMQ's conventions."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, override

from starlette.requests import Request
from starlette.responses import Response

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.client import Client
from quorumlog.aio.managing.amqp import AmqpTopology, encoded_table
from quorumlog.aio.rpc.channels import Connection
from quorumlog.common.amqp.arguments import STORED_BYTES_MAX
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import BODY_BYTES_MAX, Arguments, Json, read_json
from quorumlog.console.auth.logins import Login
from quorumlog.console.errors import HttpError, invalid
from quorumlog.node.console.options import Options
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto.activity_pb2_grpc import ActivityStub

GUEST: Final = Login("guest", "guest")


class Fields(Arguments):
    """As on RabbitMQ, unknown fields are ignored, a boolean may be text, and an empty object may be a list."""

    def __init__(self, given: Json) -> None:
        self.given = given

    @override
    def flag(self, name: str) -> bool:
        """See Arguments."""
        value = self.given.get(name)
        return value == "true" if value in (None, "true", "false") else super().flag(name)

    @override
    def mapping(self, name: str) -> Json:
        """See Arguments."""
        return {} if self.given.get(name) in (None, []) else super().mapping(name)

    def present(self, name: str) -> str:
        """Return a string that is required, but may be empty."""
        return self.text(name, "" if self.given.get(name) == "" else None)

    def names(self, name: str) -> list[str]:
        """Return a list of strings, which may be given as one with commas."""
        if isinstance(value := self.given.get(name) or [], str):
            return [one.strip() for one in value.split(",") if one.strip()]
        if not (isinstance(value, list) and all(isinstance(one, str) for one in value)):
            raise invalid(f"{name} must be a list of strings, or one string with commas")
        return value

    @override
    def choice(self, name: str, choices: Iterable[str], default: str | None = None) -> str:
        """Return one of these strings."""
        if (value := self.text(name, default)) not in choices:
            raise invalid(f"{name} must be one of {', '.join(choices)}, not {value!r:.40}")
        return value


@dataclass(frozen=True, slots=True)
class ManagementCall:
    """An authenticated request."""

    request: Request
    account: Account
    user: str
    options: Options

    @property
    def client(self) -> Client:
        """The cluster client, which has the user's permissions."""
        return self.account.client

    @property
    def query(self) -> Fields:
        """The query parameters."""
        return Fields(dict(self.request.query_params))

    async def body(self, bytes_max: int = BODY_BYTES_MAX) -> Fields:
        """Read the JSON body. Scripts often omit the content type; a browser, which sends Origin, may not."""
        return Fields(await read_json(self.request, bytes_max, any_type="origin" not in self.request.headers))

    async def topology(self, vhost: str | None = None) -> AmqpTopology:
        """Return all that the user may see. Raises HttpError if that lacks the virtual host."""
        topology = await self.client.amqp.describe(timeout=TIMEOUT)
        if vhost is not None and vhost not in topology.vhosts:
            raise not_found()
        return topology

    async def queues(self, name: str | None = None, vhost: str | None = None) -> list[QueueActivity]:
        """Return the queues, and sample their rates. Implicit dead-letter queues are left out: RabbitMQ has none."""
        return [one for one in await self.account.rates.sample(name, vhost) if one.letters_of is None]

    async def ask_own_node(self, request: ap.ActivityRequest) -> ap.ActivityResponse:
        """Ask the node that serves this API, and no other."""

        async def describe(connection: Connection, seconds: float) -> ap.ActivityResponse:
            return await ActivityStub(connection.calls).DescribeActivity(request, timeout=seconds)

        return await self.account.cluster.ask(self.account.cluster.bootstrap[0], describe, TIMEOUT)


def not_found() -> HttpError:
    """The error for a missing object, in RabbitMQ's words, which some tools compare."""
    return HttpError(404, "NOT_FOUND", "Not Found")


def first[T](found: Iterable[T]) -> T:
    """Return the first item. Raises HttpError if there is none."""
    for one in found:
        return one
    raise not_found()


def put(created: bool) -> Response:
    """The answer to PUT."""
    return Response(status_code=201 if created else 204)


def deleted(existed: bool) -> None:
    """The answer to DELETE."""
    if not existed:
        raise not_found()


def node_name(node_id: int) -> str:
    """A node's name in Erlang's form, which tools split at the @."""
    return f"quorumlog@node-{node_id}"


def exchange_name(segment: str) -> str:
    """A path cannot hold the empty name of the default exchange."""
    return "" if segment == "amq.default" else segment


def arguments_to_store(body: Arguments) -> Json:
    """Return the arguments of a queue or exchange. Those that would not all read back are refused."""
    arguments = body.mapping("arguments")
    if (size := len(encoded_table(arguments))) > STORED_BYTES_MAX:
        raise invalid(f"the arguments have {size} bytes, and at most {STORED_BYTES_MAX} are stored", "shorten them")
    return arguments
