"""The keys in a queue's description. The leader knows only their hashes, so it reads one record of each."""

from collections import deque
from collections.abc import Callable
from heapq import nlargest
from operator import attrgetter
from typing import Final

from quorumlog.common.queues.key_hashes import key_hash_of
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.fair.busiest import KeyLoad
from quorumlog.node.queues.log import NO_RECORD
from quorumlog.node.queues.requests.calls import DispatcherCall
from quorumlog.proto import client_pb2 as pb

COUNT_MAX: Final = 100
KEY_BYTES: Final = 200
READ_SECONDS: Final = 1.0
"""A queue whose log cannot be read must still be described."""


def has_keys(dispatcher: Dispatcher) -> bool:
    """Whether `add_keys` could list any."""
    return dispatcher.turns is not None or bool(dispatcher.pauses.by_key)


def hide_keys(reply: Callable[[pb.QueueStats], None], stats: pb.QueueStats) -> None:
    """Reply with `stats`, and say that the keys are left out."""
    stats.hides_keys = True
    reply(stats)


def add_keys(dispatcher: Dispatcher, count: int, reply: Callable[[pb.QueueStats], None], stats: pb.QueueStats) -> None:
    """Reply with `stats` and up to `count` keys of each kind."""
    if stats.HasField("error"):
        reply(stats)
        return
    count = min(count, COUNT_MAX)
    loads = {load.key_hash: load for load in _paused(dispatcher, stats.source.partition, count)}
    if dispatcher.turns is not None:
        busiest = dispatcher.turns.busiest(count)
        loads |= {load.key_hash: load for load in (*busiest.most_waiting, *busiest.most_running)}
        stats.is_listing = not busiest.is_complete
    unread = deque(sorted(loads.values(), key=attrgetter("offset")))
    call = DispatcherCall(dispatcher, stats, reply)
    deadline = dispatcher.clock.now() + READ_SECONDS

    def read_keys() -> None:
        while unread and (left := deadline - dispatcher.clock.now()) > 0:
            dispatcher.wake(left)
            record, _ = dispatcher.log.read(unread[0].offset)
            load = unread.popleft()
            if record is not NO_RECORD and key_hash_of(record) == load.key_hash:
                stats.keys.append(_described(dispatcher, load, record))
        stats.is_listing |= bool(unread)
        call.answer()

    call.repeat(read_keys)


def _paused(dispatcher: Dispatcher, partition: int, count: int) -> list[KeyLoad]:
    """Of the keys that a job of this partition has paused, those that stay paused longest."""
    own = (pause for pause in dispatcher.pauses.of_keys() if pause.partition == partition)
    loads = []
    for pause in nlargest(count, own, key=attrgetter("ends_ms")):
        load = None if dispatcher.turns is None else dispatcher.turns.load_of(pause.key_hash)
        loads.append(load or KeyLoad(pause.key_hash, waiting=0, running=0, offset=pause.offset))
    return loads


def _described(dispatcher: Dispatcher, load: KeyLoad, record: pb.Record) -> pb.KeyStats:
    return pb.KeyStats(
        key_hash=load.key_hash,
        key=record.key[:KEY_BYTES] if record.HasField("key") else None,
        waiting=load.waiting,
        running=load.running,
        paused_ms=dispatcher.pauses.left_ms(load.key_hash),
    )
