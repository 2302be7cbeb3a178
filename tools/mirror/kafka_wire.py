"""Single requests to Kafka brokers, on aiokafka's connections, and the requests that it lacks."""

# mypy: allow-subclassing-any

import asyncio
import contextlib
import logging
import ssl
import struct
from collections import defaultdict
from collections.abc import Sequence
from io import BytesIO
from typing import Any, Final, override

from aiokafka import errors
from aiokafka.conn import create_conn
from aiokafka.protocol.api import RequestStruct, Response
from aiokafka.protocol.metadata import MetadataRequest
from aiokafka.protocol.types import (
    Array,
    Boolean,
    CompactArray,
    CompactString,
    Int16,
    Int32,
    Int64,
    Schema,
    String,
    UnsignedVarInt32,
)

from quorumlog.common.addresses import host_of, port_of
from quorumlog.tools.mirror.properties import KafkaLogin
from quorumlog.tools.mirror.source import SourceUnavailable

NO_ID: Final = bytes(16)
_TEXT: Final = CompactString("utf-8")
_PROTOCOL_HINT: Final = "check the address, and that security.protocol in --source-config is that of this port"
_Versions = dict[int, tuple[int, int]]

logging.getLogger("aiokafka").addHandler(logging.NullHandler())  # its errors are raised too


class _Uuid:
    encode = bytes
    repr = repr

    @staticmethod
    def decode(data: BytesIO) -> bytes:
        return data.read(len(NO_ID))


class _Flexible(Schema):
    """Fields followed by tagged ones, which are skipped. aiokafka 0.14 and 0.15 have no common way to declare those."""

    has_tagged_fields = True
    """Chooses the headers in 0.15, as a request's `FLEXIBLE_VERSION` does in 0.14."""

    def __init__(self, **fields: object) -> None:
        super().__init__(*fields.items())

    @override
    def encode(self, item: Sequence[Any]) -> Any:
        return super().encode(item) + UnsignedVarInt32.encode(0)

    @override
    def decode(self, data: BytesIO) -> Any:
        values = super().decode(data)
        for _ in range(UnsignedVarInt32.decode(data)):
            UnsignedVarInt32.decode(data)  # the tag
            data.read(UnsignedVarInt32.decode(data))
        return values


def _by_topic(**fields: object) -> tuple[str, Any]:
    return "topics", Array(("topic", String("utf-8")), ("partitions", Array(*fields.items())))


class _MetadataResponse(Response):
    API_KEY, API_VERSION = 3, 10
    _IDS = CompactArray(Int32)
    _PARTITION = _Flexible(error_code=Int16, partition=Int32, leader=Int32, epoch=Int32, all=_IDS, isr=_IDS, down=_IDS)
    _TOPIC = _Flexible(
        error_code=Int16, topic=_TEXT, id=_Uuid, is_internal=Boolean, partitions=CompactArray(_PARTITION), allowed=Int32
    )
    SCHEMA = _Flexible(
        throttle_time_ms=Int32,
        brokers=CompactArray(_Flexible(node_id=Int32, host=_TEXT, port=Int32, rack=_TEXT)),
        cluster_id=_TEXT,
        controller_id=Int32,
        topics=CompactArray(_TOPIC),
        allowed=Int32,
    )


class Metadata(RequestStruct):
    """A Metadata request that returns topic ids, if the broker has them, and creates no topic."""

    API_KEY, API_VERSION, RESPONSE_TYPE = 3, 10, _MetadataResponse
    FLEXIBLE_VERSION = True
    SCHEMA = _Flexible(
        topics=CompactArray(_Flexible(id=_Uuid, name=_TEXT)), create=Boolean, cluster_acls=Boolean, topic_acls=Boolean
    )

    def __init__(self, names: list[str] | None) -> None:
        super().__init__(None if names is None else [(NO_ID, name) for name in names], False, False, False)
        self._older = MetadataRequest(names, allow_auto_topic_creation=False)

    def prepare(self, versions: _Versions) -> Any:
        """Called by the connection."""
        return self if versions.get(self.API_KEY, (0, 0))[1] >= self.API_VERSION else self._older.prepare(versions)


class _EpochEndResponse(Response):
    API_KEY, API_VERSION = 23, 3
    SCHEMA = Schema(("throttle_time_ms", Int32), _by_topic(error_code=Int16, partition=Int32, epoch=Int32, end=Int64))


class EpochEnd(RequestStruct):
    """OffsetForLeaderEpoch, which consumers may send since Kafka 2.3."""

    API_KEY, API_VERSION, RESPONSE_TYPE = 23, 3, _EpochEndResponse
    SCHEMA = Schema(("replica_id", Int32), _by_topic(partition=Int32, current_epoch=Int32, epoch=Int32))

    def prepare(self, versions: _Versions) -> Any:
        """Called by the connection."""
        if versions.get(self.API_KEY, (0, 0))[1] < self.API_VERSION:
            raise errors.IncompatibleBrokerVersion("Kafka 2.3 or later is needed")
        return self


class _GroupOffsetsResponse(Response):
    API_KEY, API_VERSION = 9, 8
    _PARTITION = _Flexible(partition=Int32, offset=Int64, epoch=Int32, metadata=_TEXT, error_code=Int16)
    _TOPIC = _Flexible(topic=_TEXT, partitions=CompactArray(_PARTITION))
    _GROUP = _Flexible(group=_TEXT, topics=CompactArray(_TOPIC), error_code=Int16)
    SCHEMA = _Flexible(throttle_time_ms=Int32, groups=CompactArray(_GROUP))


class NoBatches(Exception):
    """The broker is older than Kafka 3.0, and takes one group in each OffsetFetch."""


class GroupOffsets(RequestStruct):
    """OffsetFetch for all topics of many groups."""

    API_KEY, API_VERSION, RESPONSE_TYPE = 9, 8, _GroupOffsetsResponse
    FLEXIBLE_VERSION = True
    SCHEMA = _Flexible(groups=CompactArray(_Flexible(group=_TEXT, topics=CompactArray(_TEXT))), stable=Boolean)

    def __init__(self, groups: Sequence[str]) -> None:
        super().__init__([(group, None) for group in groups], False)

    def prepare(self, versions: _Versions) -> Any:
        """Called by the connection."""
        if versions.get(self.API_KEY, (0, 0))[1] < self.API_VERSION:
            raise NoBatches
        return self


def refusal(code: int, what: str) -> SourceUnavailable:
    """The error for a code in a response."""
    name = errors.for_code(code).message or f"error {code}"
    hint = "allow the source's user Read and DescribeConfigs on topics, and Describe on groups"
    return SourceUnavailable(f"the source cannot {what}: {name}", hint=hint if "AUTHORIZATION" in name else "")


class Brokers:
    """A broker answers in order, so each request in flight gets a connection of its own."""

    def __init__(self, login: KafkaLogin, timeout: float) -> None:
        self._login = login
        self._timeout = timeout
        self._idle: defaultdict[str, list[Any]] = defaultdict(list)

    async def ask(self, address: str, request: object) -> Any:
        """Return the response. Raises SourceUnavailable."""
        return (await self.ask_all(address, [request]))[0]

    async def ask_all(self, address: str, requests: Sequence[object]) -> list[Any]:
        """Send them on one connection without waiting in between, so that they take one round trip."""
        try:
            while self._idle[address]:
                # Brokers close idle connections, and those whose login has expired.
                with contextlib.suppress(errors.KafkaConnectionError):
                    return await self._send(address, self._idle[address].pop(), requests)
            return await self._send(address, await self._connect(address), requests)
        except (errors.KafkaError, OSError, ValueError, NotImplementedError, struct.error) as error:
            cause, hint = self._explain(error)
            raise SourceUnavailable(f"cannot read from the source at {address}: {cause}", hint=hint) from None

    async def _send(self, address: str, connection: Any, requests: Sequence[object]) -> list[Any]:
        async def send(request: object) -> Any:
            return await connection.send(request)

        try:
            responses = await asyncio.gather(*map(send, requests))
        except NoBatches:
            self._idle[address].append(connection)
            raise
        except BaseException:
            connection.close()
            raise
        self._idle[address].append(connection)
        return responses

    async def _connect(self, address: str) -> Any:
        login = self._login
        return await create_conn(
            host_of(address),
            port_of(address),
            client_id="quorumlog-mirror",
            request_timeout_ms=self._timeout * 1000,
            security_protocol=login.protocol,
            ssl_context=login.tls,
            sasl_mechanism=login.mechanism,
            sasl_plain_username=login.user,
            sasl_plain_password=login.password,
        )

    def _explain(self, error: Exception) -> tuple[str, str]:
        login = self._login
        match error:
            case errors.SaslAuthenticationFailed():
                return f"it refuses the login of {login.user!r}", "check the user and password in --source-config"
            case errors.UnsupportedSaslMechanismError():
                return f"it does not offer {login.mechanism}", "check sasl.mechanism in --source-config"
            case errors.IllegalSaslStateError():
                return "this port takes no SASL login", _PROTOCOL_HINT
            case ssl.SSLCertVerificationError():
                hint = "name its CA in ssl.truststore.location, and use a host name that is in the certificate"
                return f"its certificate is not trusted: {error.verify_message}", hint
            case errors.KafkaConnectionError() | ConnectionResetError() | ssl.SSLError():
                more = "; it may want a client certificate" if login.tls else ""
                return f"it closed the {login.protocol} connection", _PROTOCOL_HINT + more
            case TimeoutError():
                return f"no answer within {self._timeout:g} s", _PROTOCOL_HINT
            case OSError():
                return str(error), "check that it runs, and that this machine reaches its advertised listeners"
            case _:
                return str(error), "check that it is Kafka 2.3 or later"

    async def close(self) -> None:
        """Close the connections that are not in use."""
        if closing := [connection.close() for idle in self._idle.values() for connection in idle]:
            await asyncio.wait(closing, timeout=1)
