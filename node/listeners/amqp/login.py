"""Authenticates AMQP clients."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from typing import Final

from quorumlog.node.amqp.errors import AmqpError, ReplyCode, from_error
from quorumlog.node.api.client_api import ClientApi, Reply
from quorumlog.node.api.context import GUEST_LOGIN, RequestContext
from quorumlog.node.api.tokens.secret_login import log_in_with_secret
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.listeners.amqp.client import AmqpClientState
from quorumlog.node.net.link import Link
from quorumlog.node.security.sasl import SaslInvalid, parse_plain
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import Malformed, check_table, decode_table, to_bytes

GUEST: Final = "guest"


def mechanisms(link: Link) -> list[str]:
    """The SASL mechanisms that a client is offered."""
    return ["PLAIN", "AMQPLAIN"] if link.principal is None else ["PLAIN", "AMQPLAIN", "EXTERNAL"]


def authenticate(
    mechanism: str,
    response: bytes,
    client: AmqpClientState,
    api: ClientApi,
    config: NodeConfig,
    done: Reply[RequestContext],
) -> None:
    """Give `done` the client's identity. Raises AmqpError, now or in a deferred action of the connection."""
    link = client.link
    context = RequestContext(link.listener, link.principal, client.memory, link.host)
    if mechanism not in mechanisms(link):
        raise _refused(f"the mechanism {mechanism[:40]!r} is not one of {', '.join(mechanisms(link))}")
    if mechanism == "EXTERNAL":
        done(context)
        return
    user, password = _credentials(mechanism, response)
    # What clients send when they were given no login.
    is_default = (user, password) == (GUEST, GUEST.encode()) and GUEST not in api.access.state.users
    if is_default and link.principal is not None:
        done(context)
    elif not is_default or api.access.needs_login:
        log_in_with_secret(api, config, context, user, password, _concluding(client, done))
    elif config.amqp_remote_guest or (link.host and ip_address(link.host).is_loopback):
        done(replace(context, principal=GUEST, login=GUEST_LOGIN))
    else:
        raise _refused("guest can only connect from localhost; use a user or a certificate, or set amqp_remote_guest")


def renew(
    context: RequestContext, secret: bytes, client: AmqpClientState, api: ClientApi, done: Reply[RequestContext]
) -> None:
    """Take the token of connection.update-secret. As in RabbitMQ, a login by password stays as it is."""
    if context.token is None:
        client.session.check_login()
        done(context)
    else:
        api.tokens.log_in(context, secret.decode(errors="replace").strip(), _concluding(client, done))


def _concluding(client: AmqpClientState, done: Reply[RequestContext]) -> Reply[RequestContext | pb.Error]:
    def conclude(result: RequestContext | pb.Error) -> None:
        if isinstance(result, RequestContext):
            done(result)
        elif result.retriable and result.code != pb.TOKEN_EXPIRED:
            raise from_error(result, ReplyCode.CONNECTION_FORCED)
        else:
            raise _refused(result.message)

    defer = client.defer  # a refusal is counted even if the client has left by then
    return lambda result: defer(partial(conclude, result))


def _credentials(mechanism: str, response: bytes) -> tuple[str, bytes]:
    with suppress(Malformed, SaslInvalid):
        if mechanism == "PLAIN":
            return parse_plain(response[response.find(b"\0") :])  # RabbitMQ ignores the authorization id
        check_table(response)
        match decode_table(response):
            case {"LOGIN": str(user), "PASSWORD": str(password)}:
                return user, to_bytes(password)
    raise _refused(f"the {mechanism} response is malformed")


def _refused(why: str) -> AmqpError:
    return AmqpError(ReplyCode.ACCESS_REFUSED, f"Login was refused: {why}")
