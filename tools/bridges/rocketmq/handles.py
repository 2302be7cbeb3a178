"""Receipt handles, recall handles and transaction ids. They grant nothing: the cluster checks each use."""

import struct
import zlib
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple, Self

from quorumlog.core.handles import Handle
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.tools.bridges.rocketmq.status import Refused

_RECEIPT: Final = struct.Struct(">QIqqQIq")


class Receipt(NamedTuple):
    """One delivery of a message. `expires_ms` is 0 for a push consumer, whose leases the bridge renews."""

    queue_id: int
    partition: int
    offset: int
    leader_epoch: int
    serial: int
    attempt: int
    expires_ms: int

    @property
    def lease(self) -> pb.Lease:
        """The lease as the queue's leader identifies it."""
        return pb.Lease(offset=self.offset, leader_epoch=self.leader_epoch, serial=self.serial, attempt=self.attempt)

    def encode(self, queue: str) -> str:
        """Return the handle. Its checksum ties it to the queue of one group and topic."""
        packed = _RECEIPT.pack(*self)
        return f"{packed.hex()}{zlib.crc32(queue.encode() + packed):08x}"

    @classmethod
    def parse(cls, text: str, queue: str) -> Self:
        """Read a handle. Raises Refused."""
        with suppress(ValueError, struct.error):
            receipt = cls(*_RECEIPT.unpack(bytes.fromhex(text[: 2 * _RECEIPT.size])))
            if receipt.encode(queue) == text:
                return receipt
        message = "that is not a receipt handle of this group and topic"
        raise Refused(mq.INVALID_RECEIPT_HANDLE, message, "pass it unchanged from the received message")


def receipts_of(queue_id: int, partition: int, deliveries: pb.Deliveries) -> list[Receipt]:
    """Return a receipt for each delivered record."""
    rows = enumerate(zip(deliveries.records, deliveries.attempts, strict=True), deliveries.first_serial)
    return [
        Receipt(queue_id, partition, record.offset, deliveries.leader_epoch, serial, attempt, expires_ms=0)
        for serial, (record, attempt) in rows
    ]


def by_partition(receipts: Iterable[Receipt]) -> dict[int, list[Receipt]]:
    """Group receipts by partition, for Settle calls."""
    groups = defaultdict(list)
    for receipt in receipts:
        groups[receipt.partition].append(receipt)
    return groups


def recall_handle(timer: str, message_id: str) -> str:
    """Join a delayed message's handle and its id, which a recall returns."""
    return f"{timer}/{message_id}"


def split_recall_handle(text: str, topic: str) -> tuple[str, str]:
    """Return the timer's handle and the message id. Raises Refused."""
    timer, _, message_id = text.partition("/")
    if not (message_id and is_timer_of(timer, topic)):
        raise Refused(mq.BAD_REQUEST, "that is not a recall handle of this topic", "take it from the send receipt")
    return timer, message_id


def is_timer_of(text: str, topic: str) -> bool:
    """Whether it is the handle of a delayed or half message of that topic."""
    try:
        return Handle.parse(text).topic == topic
    except InvalidRequest:
        return False
