"""What `work --processes` and a child tell each other over their private socket: pickles, each after its length."""

import pickle
import struct
from enum import Enum, auto
from typing import NamedTuple

from quorumlog.aio.credentials import Login
from quorumlog.cli.working.options import HandlerSpec
from quorumlog.errors import QuorumlogError

LENGTH = struct.Struct("!I")


def frame(message: object) -> bytes:
    """The bytes to write for one message."""
    data = pickle.dumps(message)
    return LENGTH.pack(len(data)) + data


class Setup(NamedTuple):
    """The parent's first message."""

    spec: HandlerSpec
    argv: list[str]
    client_id: str
    login: Login | None
    takes_batches: bool


class Delivery(NamedTuple):
    """A job for the child. It gets a list of them: a batch, or else one. Other messages name a job by its position."""

    queue: str
    topic: str
    partition: int
    record: bytes
    attempt: int
    redelivered: bool
    token: tuple[int, int]
    remembers: bool
    may_pause: bool
    progress: bytes | None


class Stop(NamedTuple):
    """From the parent: the reasons that a job has to stop."""

    position: int
    cancelled: bool = False
    lost: bool = False
    shutdown: bool = False


class Signal(NamedTuple):
    """From the parent: the signal that has stopped it, for the handler's module."""

    number: int


class Notice(Enum):
    """Messages without content."""

    READY = auto()
    """From the child: its imports are done, or its handler has returned."""
    WAITING = auto()
    """From the child: its handler waits for a commit, for the first time on a partition."""
    EXIT = auto()


class Settle(NamedTuple):
    """Settles a job. An ack has no `settlement`."""

    call_id: int
    position: int
    settlement: bytes | None
    result: bytes | None


class Renew(NamedTuple):
    """Changes the length of a job's lease, or saves its progress."""

    call_id: int
    position: int
    lease_ms: int
    progress: bytes | None


class Reply(NamedTuple):
    """Answers a request."""

    call_id: int
    node_id: int
    request: bytes


class Result(NamedTuple):
    """The outcome of a `Settle`, `Renew` or `Reply`."""

    call_id: int
    error: QuorumlogError | None
    delivered: bool
