"""A *line*: the lanes of one priority, in the order in which they are served.

The key with the fewest leases goes first. Among equals, each has one turn in a *round*. A round goes through the log in
offset order, so that neighbours share a read.
"""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush

from quorumlog.node.queues.fair.lane import KeyLane, Rank
from quorumlog.node.queues.priorities.backlog import PriorityBacklog
from quorumlog.node.util.lazy_heap import STALE_MIN


class Line:
    """Each lane that may be served is in one of three heaps. So the large one is touched only once for each turn."""

    def __init__(self, backlog: PriorityBacklog) -> None:
        self.backlog = backlog
        self.lanes: dict[int, KeyLane] = {}
        """By key hash: the lanes that have a waiting message."""
        self._round = 0
        """The latest round in which a lane was served."""
        self._opened = _Heap()
        """The lanes whose next message is open already."""
        self._idle = _Heap()
        """Of the others, those whose key has no lease. It is the large one."""
        self._working = _Heap()
        """The remaining lanes."""

    def next_turn(self, *, is_new: bool) -> int:
        """A turn in the next round. Each round has two numbers, so that new keys begin it."""
        return 2 * (self._round + 1) + (0 if is_new else 1)

    def end_turn(self, lane: KeyLane) -> None:
        """The lane has been served."""
        if lane.turn // 2 > self._round:
            self._round = lane.turn // 2
        lane.turn = self.next_turn(is_new=False)

    def place(self, lane: KeyLane, leases: int, offset: int) -> None:
        """Give a lane its place, by the leases of its key and the offset of its next message."""
        heap = self._opened if lane.ready_count else self._working if leases else self._idle
        lane.rank = (leases, lane.turn, offset, lane.key)
        heappush(heap.ranks, lane.rank)
        if len(heap.ranks) > heap.length_max:
            heap.drop_stale(self.lanes)

    def first(self) -> KeyLane | None:
        """The lane whose turn it is."""
        return self._first_of(self._opened.ranks, self._working.ranks, self._idle.ranks)

    def first_opened(self) -> KeyLane | None:
        """The first of the lanes whose next message is open."""
        return self._first_of(self._opened.ranks)

    def take_unopened(self) -> Iterator[KeyLane]:
        """The lanes whose next message is in the backlog, in order. Each loses its place, and must get a new one."""
        while (lane := self._first_of(self._working.ranks, self._idle.ranks)) is not None:
            lane.rank = None
            yield lane

    def _first_of(self, *heaps: list[Rank]) -> KeyLane | None:
        while True:
            first: list[Rank] = []
            for heap in heaps:
                if heap and (not first or heap[0] < first[0]):
                    first = heap
            if not first:
                return None
            rank = first[0]
            _, _, _, key = rank
            if (lane := self.lanes.get(key)) is not None and lane.rank is rank:
                return lane
            heappop(first)

    def shrink(self) -> None:
        """Give back the memory of lanes that are gone. A dictionary keeps it otherwise."""
        self.lanes = dict(self.lanes)
        for heap in (self._opened, self._working, self._idle):
            heap.drop_stale(self.lanes)


class _Heap:
    def __init__(self) -> None:
        self.ranks: list[Rank] = []
        """An entry is stale unless it is the very `rank` of its lane."""
        self.length_max = STALE_MIN
        """With more entries, the stale ones are dropped."""

    def drop_stale(self, lanes: dict[int, KeyLane]) -> None:
        self.ranks = [rank for rank in self.ranks if (lane := lanes.get(rank[-1])) is not None and lane.rank is rank]
        heapify(self.ranks)
        self.length_max = max(2 * len(self.ranks), len(lanes)) + STALE_MIN
