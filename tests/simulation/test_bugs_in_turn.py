"""Under the simulator's full workload, each service hook, timer and read callback raises in turn, on all nodes."""

import zlib
from functools import partial, wraps

import pytest

from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.options import Options
from quorumlog.chaos.sim.cluster.swarm import Swarm
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Faults, Pace
from quorumlog.chaos.sim.full_run import full_run
from quorumlog.node.broker.core.service import Service
from quorumlog.node.containment import Containment
from quorumlog.node.timers import Timers
from tests.simulation.scenes import batch, leaders, produce

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

SHARDS = 4
TURN_SECONDS = 0.2
HOOKS = {
    f"{service.__name__}.{name}": (service, name)
    for service in Service.__subclasses__()
    for name in vars(service).keys() & vars(Service).keys()
    if service.__module__.startswith("quorumlog.node.broker") and not name.startswith("_")
}
OF_SOCKETS = ("BaseConnection.", "Connection.", "NodeLink.")
"""On a real node these are timers of the event loop, outside the broker."""
DISPATCHING = ("_resume", "LeaderCalls._attempt", "Relay._deliver", "Conditions._end", "InternalProducer._run_soon")
"""These only pass control on to somebody else's code, so they raise after doing that."""


def site_of(callback):
    while isinstance(callback, partial):
        callback = callback.args[0] if callback.func.__qualname__ == "_run" else callback.func
    return callback.__qualname__


class Bugs:
    """The next site that runs has the bug, until another topic has taken a write."""

    def __init__(self, monkeypatch, shard):
        self.shard, self.world, self.armed, self.seeded = shard, None, None, []
        at, bind_read = Timers.at, Containment.bind_read

        def seeded_at(timers, *arguments):
            timer = at(timers, *arguments)
            if timer.owner is not None and not site_of(timer.action).startswith(
                OF_SOCKETS
            ):  # ownerless ones drive Raft
                timer.action = self.wrap(timer.action)
            return timer

        def seeded_read(containment, *job):
            return bind_read(containment, *(job if containment.current is None else map(self.wrap, job)))

        monkeypatch.setattr(Timers, "at", seeded_at)
        monkeypatch.setattr(Containment, "bind_read", seeded_read)
        monkeypatch.setattr(CALLER.reservation, "abort", lambda: self.world.after(0, self.end_calls))
        for service, name in HOOKS.values():
            monkeypatch.setattr(service, name, wraps(hook := getattr(service, name))(self.wrap(hook)))

    def covers(self, site):
        return zlib.crc32(site.encode()) % SHARDS == self.shard

    def wrap(self, callback):
        def buggy(*arguments):
            if self.world is not None and self.armed is None and site not in self.seeded:
                self.armed = site
                self.seeded.append(site)
                self.world.after(TURN_SECONDS, self.write)
            if self.armed != site:
                return callback(*arguments)
            if site.startswith(DISPATCHING):
                callback(*arguments)
            raise SeededBug(site)

        return buggy if self.covers(site := site_of(callback)) else callback

    def write(self):
        def check():
            assert [result.error.code for result in results] == [0], f"no write beside a bug in {self.armed}"
            self.armed = None

        results = produce(leaders(self.world, topic="other")[0], batch([self.armed.encode()]), topic="other")
        self.world.after(0.05, check)

    def end_calls(self):
        """Do what the gRPC listener does, but to all simulated calls, which share one owner."""
        for node in self.world.nodes.values():
            for call in (*node.calls, *node.streams):
                call.lose()
            for poll in list((fetching := node.broker.parts.fetching)._reading):
                if poll.reservation is CALLER.reservation:
                    fetching._end(poll)

    def provoke(self):
        """Cause what the workload does not: status requests, changes of leader, and requests to release a log."""
        if (world := self.world) is None:
            return
        node = world.rng.choice(list(world.nodes.values()))
        context = node.broker.context
        if world.rng.random() < 0.5:
            node.enter(node.broker.parts.reporting.status)
        led = [one for one in context.leaders.serving.values() if one.replica.descriptor.topic != "other"]
        if led and (leader := world.rng.choice(led)).replica.partition is not None and world.rng.random() < 0.3:
            node.enter(partial(node.broker.parts.retention.release_log_through, leader, leader.replica.applied))
        elif led:
            node.enter(partial(context.leaders.transfer, leader.replica, node.node_id % 3 + 1))
        world.after(0.3, self.provoke)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("shard", range(SHARDS))
def test_another_topic_takes_writes_and_the_checkers_pass_once_the_bug_is_gone(monkeypatch, shard):
    bugs, swarm = Bugs(monkeypatch, shard), Swarm(shard, nodes=3, seconds=15)
    swarm.options = Options(kafka=True, share=True, amqp=True, churn=True)
    swarm.faults, swarm.lying_plane, swarm.producers, swarm.retention_bytes = Faults(), False, 1, 5000
    swarm.pace = Pace(retention_check_seconds=1, erase_seconds=7, scrub_period_seconds=5, scarce_bytes=1000)
    run = full_run(swarm, strokes=())
    run.prepare()
    create_topic(world := run.world, "other", 1)

    def begin():
        bugs.world = world
        bugs.provoke()

    world.after(3, begin)
    run.strike()
    hooks = set(filter(bugs.covers, HOOKS))
    world.run_until(lambda: bugs.armed is None and hooks <= set(bugs.seeded), 30, "some hooks are never called")
    bugs.world = None
    run.heal()
    run.converge()
    supervisors = [broker.context.supervisor for broker in world.brokers().values()]
    world.run_until(lambda: not any(one.failures for one in supervisors), 30, "a part is still reported as failed")
    assert sum(one.containment.count for one in supervisors) >= len(bugs.seeded) > len(hooks)
    assert not world.counts["exits"]
