"""Opens a connection: login, tuning and the virtual host."""

from typing import Any, Final

from quorumlog.common.amqp import RABBITMQ_VERSION
from quorumlog.node.amqp.errors import AmqpError, ReplyCode, from_error
from quorumlog.node.api.activity.connections import shown
from quorumlog.node.api.amqp import AmqpSession
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.quotas import admit_connection
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.listeners.amqp.client import CHANNEL_MAX, FRAME_MAX, AmqpClientState
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.listeners.amqp.login import authenticate, mechanisms, renew
from quorumlog.proto.amqp_fields import decode_table, encode_table

FRAME_MIN: Final = 4096
HEARTBEAT_SECONDS: Final = 60
SHOWN_PROPERTIES: Final = ("connection_name", "product", "version", "platform")
CAPABILITIES: Final = (
    *("publisher_confirms", "exchange_exchange_bindings", "basic.nack", "consumer_cancel_notify"),
    *("connection.blocked", "authentication_failure_close", "per_consumer_qos", "direct_reply_to"),
    "consumer_priorities",
)


class AmqpHandshake:
    """Fills in an `AmqpClientState`."""

    def __init__(self, api: ClientApi, config: NodeConfig, client: AmqpClientState) -> None:
        self._api = api
        self._config = config
        self._client = client
        self._expected: Method | None = Method.CONNECTION_START_OK
        self._context: RequestContext

    def start(self) -> None:
        """Answer the protocol header."""
        server = {
            "product": "quorumlog",
            "version": RABBITMQ_VERSION,
            "quorumlog_version": self._api.host.version,
            "platform": "Python",
            "capabilities": dict.fromkeys(CAPABILITIES, True),
        }
        offered = " ".join(mechanisms(self._client.link)).encode()
        self._client.send(0, Method.CONNECTION_START, 0, 9, encode_table(server), offered, b"en_US")

    def on_method(self, method: Method, arguments: list[Any]) -> AmqpSession | None:
        """Take the next step. The last one returns the session, which is not open yet. Raises AmqpError."""
        if method is not self._expected:
            raise AmqpError(ReplyCode.COMMAND_INVALID, f"expected {self._expected or 'nothing yet'}, got {method}")
        if method is Method.CONNECTION_START_OK:
            self._expected = None
            self._log_in(*arguments[:3])
        elif method is Method.CONNECTION_TUNE_OK:
            self._tune(*arguments)
            self._expected = Method.CONNECTION_OPEN
        elif (too_many := admit_connection(self._api, self._context)) is not None:
            raise from_error(too_many, ReplyCode.NOT_ALLOWED)
        else:
            return AmqpSession(self._api, self._context, arguments[0])
        return None

    def _log_in(self, properties: bytes, mechanism: str, response: bytes) -> None:
        client = self._client
        table = decode_table(properties)
        client.product = str(table.get("product"))[:100]
        client.properties = {name: shown(str(table[name])) for name in SHOWN_PROPERTIES if table.get(name)}
        if isinstance(capabilities := table.get("capabilities"), dict):
            client.capabilities = {name: bool(capabilities.get(name)) for name in CAPABILITIES}
        authenticate(mechanism, response, client, self._api, self._config, self._on_login)

    def _on_login(self, context: RequestContext) -> None:
        self._context = context
        self._expected = Method.CONNECTION_TUNE_OK
        self._client.principal = context.principal or ""
        self._client.send(0, Method.CONNECTION_TUNE, CHANNEL_MAX, FRAME_MAX, HEARTBEAT_SECONDS)

    def update_secret(self, secret: bytes) -> None:
        """Renew the login of an open connection."""
        client = self._client
        renew(self._context, secret, client, self._api, lambda _: client.send(0, Method.CONNECTION_UPDATE_SECRET_OK))

    def _tune(self, channel_max: int, frame_max: int, heartbeat_seconds: int) -> None:
        channel_max = channel_max or CHANNEL_MAX
        frame_max = frame_max or FRAME_MAX
        if not FRAME_MIN <= frame_max <= FRAME_MAX:
            raise AmqpError(
                ReplyCode.NOT_ALLOWED, f"frame_max = {frame_max} is not between {FRAME_MIN} and {FRAME_MAX}"
            )
        if channel_max > CHANNEL_MAX:
            raise AmqpError(ReplyCode.NOT_ALLOWED, f"channel_max = {channel_max} is more than {CHANNEL_MAX}")
        client = self._client
        client.channel_max = channel_max
        client.frame_max = frame_max
        client.heartbeat_seconds = heartbeat_seconds
