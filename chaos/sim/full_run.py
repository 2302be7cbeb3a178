"""The workloads that a seed runs beside the producers and consumer groups of `Run`."""

from collections.abc import Collection, Iterator
from typing import Final, override

from quorumlog.chaos.sim.checks.listeners import connection_state
from quorumlog.chaos.sim.clients import messaging_load
from quorumlog.chaos.sim.clients.amqp import load as amqp_load
from quorumlog.chaos.sim.clients.amqp.commands import RandomCommands
from quorumlog.chaos.sim.clients.compaction_load import CompactionLoad
from quorumlog.chaos.sim.clients.copiers import CopierLoad
from quorumlog.chaos.sim.clients.fair import checks as fair_checks
from quorumlog.chaos.sim.clients.fair.load import FairLoad
from quorumlog.chaos.sim.clients.jobs import load as job_load
from quorumlog.chaos.sim.clients.kafka import share_load
from quorumlog.chaos.sim.clients.kafka.classic_load import ClassicLoad
from quorumlog.chaos.sim.clients.metadata_changes import Churn, Upgrade
from quorumlog.chaos.sim.clients.mqtt.load import MqttLoad
from quorumlog.chaos.sim.clients.permissions import Outsider, enable_permissions
from quorumlog.chaos.sim.clients.queue_checks import DEAD, TOPIC
from quorumlog.chaos.sim.clients.queue_load import QueueLoad
from quorumlog.chaos.sim.clients.vaults import Vaults
from quorumlog.chaos.sim.clients.workload import Workload
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata
from quorumlog.chaos.sim.cluster.swarm import Swarm
from quorumlog.chaos.sim.run import Run
from quorumlog.chaos.workloads import compaction, transactions
from quorumlog.node.metadata.features import NEWEST, stored_level
from quorumlog.node.metadata.mqtt_topics import NEW_CONFIGS

CONNECT_SECONDS: Final = 1.0
"""The time for the optional workloads' clients to connect before the faults begin."""


def full_run(swarm: Swarm, strokes: Collection[int] | None = None) -> Run:
    """The run with every workload."""
    return RunWithTransactions(swarm, strokes)


class RunWithOptions(Run):
    """A run that also has what `Swarm.options` turns on."""

    def __init__(self, swarm: Swarm, strokes: Collection[int] | None = None) -> None:
        super().__init__(swarm, strokes)
        self._metadata = CommittedMetadata()
        self._workloads: list[Workload] = []
        self.world.watchers.append(self._metadata)

    @override
    def _bootstrap(self) -> None:
        world = self.world
        options = self.swarm.options
        world.counts.update(f"option {name}" for name in options.names)
        world.founding.feature_level = stored_level(options.level)
        world.advertises_kafka = options.kafka or options.share or options.permissions
        super()._bootstrap()
        if options.permissions:
            enable_permissions(world, self._metadata)

    def _start_workloads(self) -> Iterator[Workload]:
        world = self.world
        options = self.swarm.options
        metadata = self._metadata
        listeners = self.invariants.commit_listeners
        if options.share:
            yield (share := share_load.ShareLoad(world, metadata, self.swarm.replicas))
            listeners.append(share.checks.on_committed)
            self.field.topics[share_load.TOPIC] = 1
        if options.amqp:
            yield (amqp := amqp_load.AmqpLoad(world, metadata))
            listeners.append(amqp.checks.on_committed)
            self.field.topics[amqp_load.QUEUE] = 1
        if options.messaging:
            yield messaging_load.MessagingLoad(world, metadata, self.swarm.replicas)
            self.field.topics[messaging_load.TOPIC] = messaging_load.PARTITIONS
        if options.mqtt:
            yield MqttLoad(world, metadata, self.swarm.replicas)
            self.field.topics.update(dict.fromkeys(NEW_CONFIGS, 1))
        if options.jobs:
            # After a leap, a node overestimates its peers' wall clocks for a moment.
            steady_clocks = all(stroke.kind not in ("wall_jump", "clock_leap") for stroke in self.schedule)
            yield job_load.JobLoad(world, metadata, self.swarm.replicas, steady_clocks=steady_clocks, fair=options.fair)
            self.field.topics[job_load.QUEUE] = 1
        if options.fair:
            steady_clocks = all(stroke.kind != "wall_jump" for stroke in self.schedule)
            yield (fair := FairLoad(world, metadata, self.swarm.replicas, steady_clocks=steady_clocks))
            listeners.append(fair.checks.on_committed)
            self.field.topics[fair_checks.QUEUE] = 1
        if options.kafka:
            yield ClassicLoad(self.load, metadata)
        if options.permissions:
            yield (outsider := Outsider(world, metadata))
            listeners.append(outsider.on_committed)
        if options.churn:
            yield Churn(world, metadata)
        if options.churn and options.permissions:
            yield (vaults := Vaults(world, metadata))
            listeners.append(vaults.on_committed)
        if options.churn and options.amqp:
            yield RandomCommands(world, metadata)
        if options.upgrade:
            yield Upgrade(world, metadata, self.swarm.seconds)

    @override
    def strike(self) -> None:
        self._workloads = list(self._start_workloads())
        if self._workloads:
            self.world.run(CONNECT_SECONDS)
        super().strike()
        for workload in self._workloads:
            workload.active = False

    @override
    def _choose_dead(self) -> list[int]:
        """Leave no node dead if an upgrade is pending, which needs all, or partitions may be created, which may use
        any.
        """
        options = self.swarm.options
        catalogue = self._metadata.catalogue
        return [] if options.churn or catalogue.feature_level < NEWEST else super()._choose_dead()

    @override
    def converge(self) -> None:
        for workload in reversed(self._workloads):
            self._wait_for(workload)
        super().converge()
        for workload in self._workloads:
            workload.stopped = True
        self._wait(lambda: not any(one.readers for one in self._workloads), "consumers cannot disconnect")
        self._wait_until_empty(connection_state)

    def _wait_for(self, workload: Workload) -> None:
        self._wait(lambda: workload.settled, f"{type(workload).__name__} does not finish its work")


class RunWithQueues(RunWithOptions):
    """A run that also has work queues and timers."""

    @override
    def prepare(self) -> None:
        super().prepare()
        steady_clocks = all(stroke.kind != "wall_jump" for stroke in self.schedule)
        self._queues = QueueLoad(self.world, self.swarm.replicas, steady_clocks=steady_clocks)
        self.invariants.commit_listeners.append(self._queues.checks.on_committed)
        self.field.topics |= {TOPIC: 1, DEAD: 1}

    @override
    def strike(self) -> None:
        self._queues.begin()
        super().strike()
        self._queues.end()

    @override
    def converge(self) -> None:
        self._wait(lambda: self._queues.drained, "the work queues do not drain")
        super().converge()


class RunWithCompaction(RunWithQueues):
    """A run that also has a compacted topic with conditional appends."""

    @override
    def prepare(self) -> None:
        super().prepare()
        self._compaction = CompactionLoad(self.world, self.swarm.replicas)
        self.invariants.commit_listeners.append(self._compaction.on_committed)
        self.field.topics[compaction.TOPIC] = 1

    @override
    def strike(self) -> None:
        self._compaction.begin()
        super().strike()
        self._compaction.sending = False

    @override
    def converge(self) -> None:
        super().converge()
        self._wait(self._compaction.read_everywhere, "a replica of the compacted topic cannot be read")


class RunWithTransactions(RunWithCompaction):
    """A run that also has an exactly-once copier."""

    @override
    def prepare(self) -> None:
        super().prepare()
        self._copiers = CopierLoad(self.world, self.swarm.replicas)
        self.field.topics[transactions.OUTPUT] = transactions.OUTPUT_PARTITIONS

    @override
    def strike(self) -> None:
        self._copiers.begin()
        super().strike()
        self._copiers.copying = False

    @override
    def converge(self) -> None:
        self._wait(self._copiers.is_idle, "the copier's calls are not answered")
        self._copiers.begin_check()
        self._wait(self._copiers.is_idle, "the copier's output cannot be read")
        super().converge()
        self._copiers.check_jobs(self._queues.checks.committed)
