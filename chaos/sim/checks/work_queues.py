"""The simulator's check of the invariants of work queues, partly through private fields.

- `QueueState` is what each replica stores of a queue on one partition. The log below `scanned` is counted into
  *backlogs*: for each priority, the messages that were never handed out. A backlog's `cursor` is where to read on, and
  its `blocks` number the ranges of BLOCK_OFFSETS offsets that may hold its messages. A queue that *follows retention*
  lets retention delete its messages, and also keeps a count for each block, the `tallies`.
- The `Dispatcher` runs on the leader, and hands messages out. Its *table* has the *open* messages: those that have left
  their backlog, and are not settled.
- A *transient* AMQP queue has one of each, on the node that declared it, with a log in that node's memory.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import chain, pairwise

from quorumlog.node.broker.broker import Broker
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.replicated import packing
from quorumlog.node.queues.replicated.message import REDRIVE_SERIAL, QueueMessage, Status
from quorumlog.node.queues.replicated.state import BLOCK_OFFSETS, QueueState
from quorumlog.node.queues.table import MessageTable


def broken_invariants(broker: Broker) -> Iterator[str]:
    """Describe each invariant that a node's queues break. Call it between event-loop iterations."""
    for replica in broker.multi.replicas.values():
        if replica.partition is not None:
            for state in replica.partition.queues.by_id.values():
                yield from broken_by_state(state)
    for led in broker.parts.queues._led.values():
        for dispatcher in led.dispatchers.values():
            yield from broken_by_dispatcher(dispatcher)
    transient = broker.parts.amqp._transient
    draining = [(dispatcher, log) for dispatcher, log, _ in transient._deleted]  # they still move their dead letters
    for dispatcher, log in (*transient._queues.values(), *draining):
        yield from broken_by_state(log.state)
        yield from broken_by_dispatcher(dispatcher)


def broken_by_state(state: QueueState) -> Iterator[str]:
    """Describe each invariant that one replica of a queue breaks."""
    for backlog in state.backlogs.values():
        blocks = backlog.blocks[:]
        # Retention may delete messages that are still counted, so such a queue need not find them.
        must_find_messages = backlog.count > 0 and not state.follows_retention
        has_records_to_read = backlog.cursor < state.scanned and bool(blocks)
        if must_find_messages and not has_records_to_read:
            yield "a backlog counts messages that it cannot find"
        if blocks != sorted(blocks) or (blocks and blocks[0] < backlog.cursor // BLOCK_OFFSETS):
            yield "a backlog's blocks are out of order, or behind its cursor"
        tallied = sum(tally.count for tally in backlog.tallies.values())
        if tallied != (backlog.count if state.follows_retention else 0):
            yield "a backlog's tallies disagree with its count"
    # Tags select a queue's records. After a change of tags, the `earlier_tags` each apply up to their `end`.
    if not _ascends([state.scanned, *(earlier.end for earlier in state.earlier_tags)]):
        yield "a queue's earlier tags are out of order, or behind the scan"
    # A move is a message on its way to another queue, such as a dead letter. Moves are numbered as they begin.
    if not _ascends([*state.moves.values(), state.next_move]):
        yield "a queue's moves are out of order"


def broken_by_dispatcher(dispatcher: Dispatcher) -> Iterator[str]:
    """Describe each invariant that a dispatcher breaks."""
    if dispatcher.closed or not dispatcher.ready:
        return
    yield from _broken_by_table(dispatcher.table)
    # `taken` counts the messages that have left the backlogs. The window is how many more may be delivered than the
    # last commit says, so that the next leader knows which ones may have been delivered.
    if dispatcher._committed_taken > dispatcher.backlogs.taken:
        yield "a dispatcher is behind its replicated state"
    if dispatcher._window > dispatcher.state.window:
        yield "a dispatcher uses a window that is not committed"
    # A resignation tells the next leader that this one has stopped delivering.
    if dispatcher.state.resignation is not None and not dispatcher._resigned:
        yield "a dispatcher may deliver although its resignation is in force"


def _broken_by_table(table: MessageTable) -> Iterator[str]:
    messages = table.open.values()
    counts = Counter(message.status for message in messages)
    # Messages that wait for their key may be packed into an earlier message of that key, and are then not in `open`.
    counts[Status.BLOCKED] += sum(len(packing.sizes_of(message.packed)) for message in messages if message.packed)
    if any(table.counts[status] != counts[status] for status in Status if status is not Status.SETTLED):
        yield "a dispatcher's counts disagree with its open messages"
    for message in messages:
        yield from _broken_by_holder(message)
        may_run = message.status in (Status.READY, Status.DELAYED, Status.LEASED)
        if message.key_hash and may_run and table._keys.first.get(message.key_hash) is not message:
            yield "a message may overtake an earlier one of its key"
    # A settled message holds its key until the settlement is committed. `releasing` counts those messages.
    holding_keys = chain.from_iterable(map(table._keys.messages, table._keys.first))
    if table.releasing != sum(message.status is Status.SETTLED for message in holding_keys):
        yield "a dispatcher has lost count of the keys that a commit will free"


def _broken_by_holder(message: QueueMessage) -> Iterator[str]:
    is_leased = message.status is Status.LEASED
    if message.holder is None:
        if is_leased and not _is_redriven(message):
            yield "a message is leased without a holder"
    elif not is_leased:
        yield "a message has a holder without a lease"
    elif message.holder.held.get(message.offset) is not message:
        yield "a message's holder does not list it"


def _is_redriven(message: QueueMessage) -> bool:
    """Whether its lease is that of a redrive, which has no holder, and only keeps workers off while it is moved."""
    if message.token is None:
        return False
    _, serial = message.token
    return serial == REDRIVE_SERIAL


def _ascends(numbers: list[int]) -> bool:
    return all(earlier < later for earlier, later in pairwise(numbers))
