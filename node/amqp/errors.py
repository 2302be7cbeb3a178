"""AMQP reply codes."""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Final

from quorumlog.proto import client_pb2 as pb

_TEXT_BYTES_MAX: Final = 255 - len("ACCESS_REFUSED - ")


class ReplyCode(IntEnum):
    """Codes 403 to 406 close a channel; the others close the connection."""

    CONNECTION_FORCED = 320
    ACCESS_REFUSED = 403
    NOT_FOUND = 404
    RESOURCE_LOCKED = 405
    PRECONDITION_FAILED = 406
    FRAME_ERROR = 501
    SYNTAX_ERROR = 502
    COMMAND_INVALID = 503
    CHANNEL_ERROR = 504
    UNEXPECTED_FRAME = 505
    RESOURCE_ERROR = 506
    NOT_ALLOWED = 530
    NOT_IMPLEMENTED = 540
    INTERNAL_ERROR = 541


class AmqpError(Exception):
    """A refusal that the client is told in channel.close or connection.close."""

    def __init__(self, code: ReplyCode, message: str, cause: pb.Error | None = None) -> None:
        super().__init__(f"{code.name} - {message}")
        self.code = code
        self.message = message
        self.cause = cause
        """What a gRPC client is told instead."""

    @property
    def closes_connection(self) -> bool:
        """False if it closes only the channel."""
        return not ReplyCode.ACCESS_REFUSED <= self.code <= ReplyCode.PRECONDITION_FAILED


def refused(message: str) -> AmqpError:
    """For a request that is invalid, or conflicts with what exists."""
    return AmqpError(ReplyCode.PRECONDITION_FAILED, message)


@contextmanager
def refusing_invalid() -> Iterator[None]:
    """Turn the ValueError of a check into a refusal."""
    try:
        yield
    except ValueError as invalid:
        raise refused(str(invalid)) from None


def not_found(kind: str, vhost: str, name: str) -> AmqpError:
    """For a missing queue or exchange, in RabbitMQ's words, which some clients match."""
    return AmqpError(ReplyCode.NOT_FOUND, f"no {kind} {name!r} in vhost {vhost!r}")


def unavailable(what: str) -> AmqpError:
    """After a long time without a leader. It closes the connection, so that the client can try another node."""
    return AmqpError(ReplyCode.INTERNAL_ERROR, f"{what} has no leader that this node can reach: run quorumlog doctor")


def from_rejection(error: pb.Error) -> AmqpError:
    """Pass on a failed permission check. A login that has ended closes the connection."""
    logged_out = error.code in (pb.UNAUTHENTICATED, pb.TOKEN_EXPIRED)
    return from_error(error, ReplyCode.CONNECTION_FORCED if logged_out else ReplyCode.INTERNAL_ERROR)


def from_error(error: pb.Error, code: ReplyCode = ReplyCode.INTERNAL_ERROR) -> AmqpError:
    """Pass on an error of the node."""
    text = f"{error.message}; {error.hint}" if error.hint else error.message
    if error.resource_type and len(text.encode()) > _TEXT_BYTES_MAX:  # the command matters most, and must not be cut
        commands = f"no permission; {error.hint}".split(" && ")
        while commands and len(" && ".join(commands).encode()) > _TEXT_BYTES_MAX:
            commands.pop()
        text = " && ".join(commands) or error.message
    return AmqpError(ReplyCode.ACCESS_REFUSED if error.code == pb.NOT_AUTHORIZED else code, text, error)
