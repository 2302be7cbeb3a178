"""SaslHandshake and SaslAuthenticate. One port serves clients with and without SASL."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial
from typing import Final

from quorumlog.node.api.authentication import Candidate
from quorumlog.node.api.context import RequestContext
from quorumlog.node.listeners.kafka.call import Api, Call
from quorumlog.node.listeners.kafka.codec import ProtocolError
from quorumlog.node.listeners.kafka.errors import Code, text_of
from quorumlog.node.security.sasl import SaslInvalid, ScramExchange, parse_plain
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.scram import HASHES

MECHANISMS: Final = ("PLAIN", *HASHES)


class Sasl:
    """Who a connection belongs to: its certificate's principal, until it logs in."""

    def __init__(self, principal: str | None) -> None:
        self.principal = principal
        self.login = b""
        self.next_step: Callable[[Call], None] | None = None
        """Set while an exchange is under way."""
        self.raw = False
        """After version 0 of the handshake, tokens travel without Kafka's headers."""
        self.failure = ""
        """Closes the connection, once the client has been told."""

    def handshake(self, call: Call) -> None:
        """Choose the mechanism."""
        mechanism, code = call.request["mechanism"], Code.NONE
        if self.login:
            code, self.failure = Code.ILLEGAL_SASL_STATE, "the client is logged in already"
        elif mechanism not in MECHANISMS:
            code, self.failure = Code.UNSUPPORTED_SASL_MECHANISM, f"use a SASL mechanism of {', '.join(MECHANISMS)}"
        else:
            self.raw = call.version == 0
            self.next_step = self._plain if mechanism == "PLAIN" else partial(self._scram_first, mechanism)
        call.reply({"error_code": code, "mechanisms": MECHANISMS})

    def authenticate(self, call: Call) -> None:
        """Take the client's next token."""
        try:
            if self.next_step is None:
                self._fail(call, "SaslAuthenticate must follow SaslHandshake", Code.ILLEGAL_SASL_STATE)
            else:
                self.next_step(call)
        except SaslInvalid as invalid:
            call.api.access.audit.refusal(call.context, "login_failed", user=None)
            self._fail(call, str(invalid))

    def _plain(self, call: Call) -> None:
        user, password = parse_plain(bytes(call.request["auth_bytes"]))
        call.api.logins.log_in(call.context, user, password, call.then(partial(self._finish, call, b"")))

    def _scram_first(self, mechanism: str, call: Call) -> None:
        exchange = ScramExchange(bytes(call.request["auth_bytes"]), secrets.token_hex(16).encode())

        def on_found(candidate: Candidate) -> None:
            self.next_step = partial(self._scram_final, exchange, candidate)
            call.reply({"auth_bytes": exchange.challenge(candidate.credential)})

        call.api.logins.look_up(exchange.user, mechanism, call.then(on_found))

    def _scram_final(self, exchange: ScramExchange, candidate: Candidate, call: Call) -> None:
        token = exchange.verify(candidate.credential, bytes(call.request["auth_bytes"]))
        done = call.then(partial(self._finish, call, token or b""))
        call.api.logins.conclude(call.context, candidate, token is not None, done)

    def _finish(self, call: Call, token: bytes, result: RequestContext | pb.Error) -> None:
        if isinstance(result, RequestContext):
            self.principal, self.login, self.next_step = result.principal, result.login, None
            call.reply({"auth_bytes": token})
        elif result.retriable:  # clients give up after an error code, but reconnect after a close
            raise ProtocolError(text_of(result))
        else:
            self._fail(call, result.message)

    def _fail(self, call: Call, why: str, code: Code = Code.SASL_AUTHENTICATION_FAILED) -> None:
        self.failure = f"Authentication failed: {why}"
        call.reply(None if self.raw else {"error_code": code, "error_message": self.failure})


HANDSHAKE: Final = Api(
    key=17,
    name="SaslHandshake",
    versions=(0, 1),
    flexible_from=None,
    request="mechanism string",
    response="""
        error_code int16
        mechanisms []string
    """,
    handle=lambda call: call.connection.sasl.handshake(call),
)
AUTHENTICATE: Final = Api(
    key=36,
    name="SaslAuthenticate",
    versions=(0, 2),
    flexible_from=2,
    request="auth_bytes bytes",
    response="""
        error_code int16
        error_message string null
        auth_bytes bytes
        session_lifetime_ms int64 1+
    """,
    handle=lambda call: call.connection.sasl.authenticate(call),
)
APIS: Final = (HANDSHAKE, AUTHENTICATE)
