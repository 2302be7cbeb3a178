"""A reader whose position the cluster has, and the interface of a kind of readers."""

from collections.abc import Iterable
from typing import NamedTuple

from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb


class Reader(NamedTuple):
    """One reader of one partition."""

    kind: pb.ReaderKind.ValueType
    name: str
    offset: int
    """It needs the records from here on. This may be below the log start."""
    standing: Standing = Standing.FIRM
    is_connected: bool = False
    """Whether it may be reading just now, so that a short lag is normal."""
    is_copy: bool = False
    """Whether a mirror has copied this position from another cluster."""
    unread_max: int | None = None
    """At most how many records it needs, if it needs only some of those from `offset` on."""
    is_unexamined: bool = False
    """Whether it only stands for readers whose positions are still being looked up."""
    archived: range = range(0)
    """Of an archiver: the offsets that it reports as stored."""

    @property
    def needs_only_some(self) -> bool:
        """Whether its overdue records are copied forward, so that it does not hold those in between."""
        return self.kind in (pb.READER_MQTT_SESSION, pb.READER_MQTT_SHARE)

    def to_wire(self, partition: int) -> pb.PartitionReader:
        return pb.PartitionReader(
            partition=partition,
            kind=self.kind,
            name=self.name,
            offset=self.offset,
            is_throw_away=self.standing is Standing.THROW_AWAY,
        )


class LocalReaders:
    """A kind of readers whose positions are in the partition itself. Add it with `Floor.add`."""

    def readers(self, replica: Replica) -> Iterable[Reader]:
        """The readers of a partition that this node leads. One that needs nothing may be left out.

        Called whenever records could be deleted, so it must read no disk. A position must change only with the log.
        """
        raise NotImplementedError

    def standing_of_queue(self, replica: Replica, queue: pb.Queue) -> Standing:
        """The standing of a queue through which readers of this kind share messages."""
        raise NotImplementedError
