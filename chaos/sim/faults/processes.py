"""Process faults: crashes, clean stops, pauses and wrong clocks."""

import random
from typing import override

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.chaos.sim.faults.context import FaultContext
from quorumlog.node.replica.replica import Replica


def kill(field: FaultContext, rng: random.Random) -> bool:
    """Any node loses its power, and what was not synced."""
    return crash(field, field.running(rng), rng.uniform(0.01, 4.0))


def kill_leader(field: FaultContext, rng: random.Random) -> bool:
    """A node that leads a partition loses power."""
    return crash(field, field.leader(rng), rng.uniform(0.01, 4.0))


class _CutWatcher(Watcher):
    def __init__(self, field: FaultContext, rng: random.Random) -> None:
        self._field = field
        self._delay_seconds = rng.choice([0.0, 0.01, 0.3]) * rng.random()
        self._down_seconds = rng.uniform(0.01, 2.0)
        self._armed = True

    @override
    def on_cut(self, node_id: int) -> None:
        if self._armed:
            self._armed = False
            self._field.later(self._delay_seconds, lambda: self._strike(node_id))

    def _strike(self, node_id: int) -> None:
        world = self._field.world
        world.watchers.remove(self)
        world.count("crashes_at_cuts", crash(self._field, world.nodes.get(node_id), self._down_seconds))


def kill_at_cut(field: FaultContext, rng: random.Random) -> bool:
    """The next node that cuts a log loses its power, just before or after that is synced."""
    if any(isinstance(watcher, _CutWatcher) for watcher in field.world.watchers):
        return False
    field.world.watchers.append(_CutWatcher(field, rng))
    return True


def power_cut(field: FaultContext, rng: random.Random) -> bool:
    """The power goes for all nodes at once."""
    field.tell("the power goes everywhere")
    struck = [crash(field, node, rng.uniform(0.01, 3.0)) for node in field.nodes()]
    return any(struck)


def snapshot(field: FaultContext, rng: random.Random) -> bool:
    """A node snapshots all its Raft groups, as it does once enough is written."""
    node = field.running(rng)
    if node is None or node.broker is None:
        return False
    node.enter(node.broker.snapshot_all)
    return True


def kill_at_snapshot(field: FaultContext, rng: random.Random) -> bool:
    """A node loses its power at its next background snapshot: before the sync, around it, or around the next trim."""
    node = field.running(rng)
    if node is None or (broker := node.broker) is None:
        return False
    scheduler = broker.parts.snapshot_scheduler
    world = field.world
    scheduler.replay_cost_min = 1
    scheduler.quiet_seconds = 0.0
    delay = rng.random() * rng.choice([0.0, 2 * world.faults.sync_max, world.pace.retention_check_seconds])
    take = scheduler._take

    def strike() -> None:
        if node.broker is broker and crash(field, node, rng.uniform(0.01, 2.0)):
            world.count("fault kill_at_snapshot")

    def take_and_strike(replica: Replica) -> None:
        take(replica)
        field.later(delay, strike)

    scheduler._take = take_and_strike  # type: ignore[method-assign]  # to hear of it
    return False


def restart_in_repair(field: FaultContext, rng: random.Random) -> bool:
    """A node with a replica in REPAIR loses power."""
    healing = [
        node
        for node in field.nodes()
        if node.broker is not None and any(not replica.counting for replica in node.broker.multi.replicas.values())
    ]
    return crash(field, rng.choice(healing), rng.uniform(0.01, 1.0)) if healing else False


def stop(field: FaultContext, rng: random.Random) -> bool:
    """A node transfers its leaderships and stops cleanly."""
    node = field.running(rng)
    if node is None or node.sync_held:
        return False
    broker = node.broker
    assert broker is not None
    field.tell(f"node {node.node_id} begins to stop")
    node.enter(broker.begin_stop)
    seconds = rng.uniform(0.01, 3.0)

    def end() -> None:
        if node.broker is broker:
            if node.paused or node.storage.refusing:
                field.world.after(0.5, end)
                return
            node.stop()
            field.world.start_later(node, seconds)

    field.world.after(broker.config.stop_timeout_seconds, end)
    return True


def pause(field: FaultContext, rng: random.Random) -> bool:
    """A process is stopped for a while, and then goes on where it was."""
    return _pause(field, rng, field.running(rng))


def pause_leader(field: FaultContext, rng: random.Random) -> bool:
    """A node that leads a partition is paused for a while."""
    return _pause(field, rng, field.leader(rng))


def clock_rate(field: FaultContext, rng: random.Random) -> bool:
    """A clock runs too fast or too slow."""
    node = field.any_node(rng)
    rate = rng.choice([0.5, 0.8, 0.95, 1.05, 1.3, 2.0])
    field.tell(f"the clock of node {node.node_id} runs at {rate}")
    node.clock.set_rate(rate)
    node.on_clock_changed()

    def right() -> None:
        node.clock.set_rate(1.0)
        node.on_clock_changed()

    field.later(rng.uniform(2.0, 20.0), right)
    return True


def clock_leap(field: FaultContext, rng: random.Random) -> bool:
    """A monotonic clock leaps ahead, as after a machine was suspended."""
    node = field.any_node(rng)
    seconds = rng.choice([0.5, 3.0, 30.0])
    field.tell(f"the clock of node {node.node_id} leaps {seconds} s ahead")
    node.clock.leap(seconds)
    node.on_clock_changed()
    return True


def wall_jump(field: FaultContext, rng: random.Random) -> bool:
    """A node's wall clock jumps."""
    node = field.any_node(rng)
    seconds = rng.choice([-86400.0, -60.0, -1.0, 1.0, 60.0, 86400.0, 0.0])
    field.tell(f"the wall clock of node {node.node_id} is {seconds:+.0f} s off")
    node.clock.set_wall_offset(seconds)
    return True


def crash(field: FaultContext, node: SimNode | None, down_seconds: float) -> bool:
    """A node loses its power and is started again later."""
    if node is None or node.opened is None:
        return False
    node.crash()
    field.world.start_later(node, down_seconds)
    return True


def _pause(field: FaultContext, rng: random.Random, node: SimNode | None) -> bool:
    if node is None:
        return False
    seconds = rng.choice([rng.uniform(0.05, 1.0), rng.uniform(1.0, 8.0)])
    session_id = node.session_id
    field.tell(f"node {node.node_id} is stopped for {seconds:.1f} s")
    node.pause()

    def go_on() -> None:
        if node.paused and node.session_id == session_id:
            node.resume()

    field.later(seconds, go_on)
    return True
