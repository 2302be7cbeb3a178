"""The invariants of a fair queue, beside those of every queue in `queue_checks.py`.

limit     no delivery takes a key beyond `max_running_per_key`
pauses    while a job that was released with a pause is delayed, no job of its key, or of the queue, is delivered
turns     while a key waits and has nothing running, no other key of its priority gets more than OVERTAKES_MAX jobs
order     first deliveries keep the order of their key and priority

Only the leader knows which leases and delays have ended, so these checks read the statuses in its table. They count
for themselves, and know from the workers which jobs were released with a pause.
"""

from collections import Counter, defaultdict
from math import inf
from typing import Final, Literal, override

from quorumlog.chaos.sim.clients.queue_checks import Message, QueueChecks
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.common.queues.key_hashes import key_hash_of
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.replicated.message import Status
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.proto import client_pb2 as pb

QUEUE: Final = "tenants"
DEAD: Final = "tenants.dead"
OVERTAKES_MAX: Final = 3
"""Another key may end one round and begin the next. One more allows for the commit that frees a key."""

type Pause = Literal["key", "queue"]


class FairChecks(QueueChecks):
    """Follows the one partition of a queue whose fairness is switched on and off. Raises Violation."""

    def __init__(self, world: World, queue: pb.Queue) -> None:
        super().__init__(world, [queue], QUEUE, DEAD)
        self._pauses: dict[int, Pause] = {}
        """By offset: the jobs that a worker has released with a pause."""
        self._committed_ends_ms: set[int] = set()
        """When the pauses in the committed state end."""
        self._ended_ms = 0
        """The latest end of a pause that has left that state. The next leader's clock may not have reached it yet."""
        self._still_delayed: set[int] = set()
        """The offsets that the deciding leader delays, although an earlier one has ended their pause."""
        self._purged_end: float = 0
        """A leader may have purged the jobs below this offset without a commit. Infinite during a purge."""
        self._purged_total = 0
        """How many purged jobs the committed state counts."""
        self._entry_purges = False
        """Whether the latest committed entry has raised that count."""
        self._overtakes: dict[tuple[int, int], Counter[bytes]] = defaultdict(Counter)
        """By term and offset of a job whose turn is due: how many jobs each other key has got meanwhile."""

    def on_pause(self, offset: int, pause: Pause) -> None:
        """A worker is about to release a job with a pause."""
        self._pauses[offset] = pause

    def on_purging(self) -> None:
        self._purged_end = inf

    def on_purged(self) -> None:
        self._purged_end = max(self.log, default=-1) + 1

    @override
    def _on_state(self, name: str, state: QueueState, term: int) -> None:
        self._entry_purges = state.totals["purged"] > self._purged_total
        self._purged_total = state.totals["purged"]
        if name == QUEUE:
            ends_ms = {pause.ends_ms for pause in state.pauses.values()}
            self._ended_ms = max([self._ended_ms, *(self._committed_ends_ms - ends_ms)])
            self._committed_ends_ms = ends_ms
        super()._on_state(name, state, term)

    @override
    def _may_miss(self, name: str, offset: int) -> bool:
        return (self._entry_purges and offset < self._purged_end) or super()._may_miss(name, offset)

    @override
    def _predecessors(self, name: str, record: pb.Record) -> list[Message]:
        earlier = super()._predecessors(name, record)
        if not self._queues[QUEUE].policy.ordered_by_key:
            earlier = [one for one in earlier if one.record.offset not in self._still_delayed]
        return [one for one in earlier if one.record.key == record.key and one.record.offset >= self._purged_end]

    @override
    def on_decided(self, name: str, new: pb.Deliveries) -> None:
        leader = self._leader_in(new.leader_epoch)
        self._still_delayed = {
            offset
            for offset, message in leader.table.open.items()
            if message.status is Status.DELAYED and message.token is None and message.not_before_ms <= self._ended_ms
        }
        for record in new.records:
            self._check_pauses(leader, record)
            self._check_limit(leader, record)
        self._check_turns(leader, new)
        super().on_decided(name, new)

    def _leader_in(self, term: int) -> Dispatcher:
        queue_id = self._queues[QUEUE].queue_id
        running = (broker.parts.queues.running(self._group_id, queue_id) for broker in self._world.brokers().values())
        return next(one for one in running if one is not None and one.log.term == term)

    def _check_limit(self, leader: Dispatcher, record: pb.Record) -> None:
        limit = leader.queue.policy.max_running_per_key
        if not (limit and record.key):
            return
        leased = (offset for offset, message in leader.table.open.items() if message.status is Status.LEASED)
        running = sum(self.log[offset].key == record.key for offset in leased)
        self.require(running <= limit, f"key {record.key!r} has {running} running jobs, with a limit of {limit}")
        self._world.count("keys_at_their_limit", running == limit)

    def _check_pauses(self, leader: Dispatcher, record: pb.Record) -> None:
        for offset, pause in self._pauses.items():
            message = leader.table.open.get(offset)
            # After several deliveries, the delay may come from another worker, which asked for no pause.
            had_one_holder = len(self._messages[QUEUE][offset].deliveries) == 1
            if message is None or message.status is not Status.DELAYED or not had_one_holder:
                continue
            if message.not_before_ms <= leader.clock.earlier_wall_ms():
                continue  # it only waits for the commit of its release
            if offset in self._still_delayed:
                continue
            key_hash = key_hash_of(self.log[offset])
            # Its own pause may be over, and one of its key may have delayed it again.
            holds_all = pause == "queue" and key_hash not in leader.pauses.by_key
            what = f"{QUEUE}@{record.offset} is delivered while {QUEUE}@{offset} pauses its {pause}"
            self.require(not holds_all and key_hash_of(record) != key_hash, what)
            self._world.count("deliveries_beside_a_pause")

    def _check_turns(self, leader: Dispatcher, new: pb.Deliveries) -> None:
        term = new.leader_epoch
        due = self._due(leader)
        for stale in [(one, offset) for one, offset in self._overtakes if one == term and offset not in due]:
            del self._overtakes[stale]
        for offset, waiting in due.items():
            overtakes = self._overtakes[term, offset]
            for record in new.records:
                if record.key and self._messages[QUEUE][record.offset].priority == waiting.priority:
                    overtakes[record.key] += 1
                    what = f"{QUEUE}@{offset} starves: key {record.key!r} has overtaken it too often"
                    self.require(overtakes[record.key] <= OVERTAKES_MAX, what)
                    self._world.count("turns_awaited")

    def _due(self, leader: Dispatcher) -> dict[int, Message]:
        """By offset: the jobs that the leader has seen and never delivered, and that nothing holds back."""
        turns = leader.turns
        if turns is None or turns.is_behind:
            return {}
        opened = leader.table.open
        busy_keys = {self.log[offset].key for offset, message in opened.items() if message.status is not Status.READY}
        unsettled = self._unsettled[QUEUE]
        if leader.queue.policy.ordered_by_key:  # an ack frees its key only with the commit
            busy_keys |= {
                one.record.key for offset, one in unsettled.items() if one.deliveries and offset not in opened
            }
        return {
            offset: message
            for offset, message in unsettled.items()
            if self._purged_end <= offset < leader.backlogs.scanned
            and not (message.deliveries or message.expires or self._may_miss(QUEUE, offset))
            and message.record.key not in busy_keys
            and key_hash_of(message.record) not in leader.pauses.by_key
        }
