"""A message that a `Subscription` has leased, and what a client can do with it."""

from dataclasses import dataclass

from quorumlog.proto import client_pb2 as pb

type Action = pb.Settlement.Action.ValueType


@dataclass(slots=True, eq=False)
class QueueDelivery:
    """A leased message."""

    stream_id: int
    """The `request_id` of the link over which it came."""
    offset: int
    leader_epoch: int
    serial: int
    """With `leader_epoch`, it tells this lease from other leases of the message."""
    attempt: int
    """1 for the first delivery."""
    redelivered: bool
    """A client may have seen the message."""
    abandoned: bool = False
    """The client did not settle it: its AMQP channel, `Consume` stream or MQTT subscription ended first."""
    alone: bool = False
    """It may have crashed earlier clients, so this one should get nothing more until it has settled it."""
    due_ms: int = 0
    """Once it is postponed: when it may be delivered again, in milliseconds since 1970."""
    progress: bytes | None = None
    """What an earlier attempt has saved. None again once the client has got it."""
    postponement: pb.Settlement | None = None
    """The delay and the pause, if the client has settled it with POSTPONE."""

    def lease(self) -> pb.Lease:
        """How a request names it."""
        return pb.Lease(offset=self.offset, leader_epoch=self.leader_epoch, serial=self.serial, attempt=self.attempt)
