"""The demo's scenario, step by step."""

import asyncio
import os
import signal
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from quorumlog import aio
from quorumlog.cli.demo.children import Child, ChildFailed
from quorumlog.cli.demo.files import Ack, jobs_folder, read_acks
from quorumlog.cli.demo.screen import Screen
from quorumlog.errors import NoLeader, QuorumlogError
from quorumlog.testing.cluster import DevCluster
from quorumlog.util.clock import monotonic

TOPIC = "processes"
GROUP = "usage"
PARTITIONS = 6
REPLICAS = 3
QUEUE = "jobs"
WORKERS = 2
JOB_RATE = 40.0
MEMBERS = 3
RATE = 2000.0
"""Records per second of each producer."""

KILL_AT = 8.0
JOIN_AT = 13.0
RESTART_AT = 17.0
LEAVE_AT = 21.0
END_AT = 27.0
"""Seconds after all clients have begun to work."""

POLL_SECONDS = 0.1
ELECTION_SECONDS = 15.0
START_SECONDS = 30.0
DRAIN_SECONDS = 30.0
REVIVAL_SECONDS = 5.0
RECORDS_MIN = 20_000


@dataclass(frozen=True, slots=True)
class Kill:
    """The death of a leader. `at` is monotonic seconds; `term_after` is that of the first leader known after it."""

    node_id: int
    pid: int
    partition: int
    at: float
    term_before: int
    term_after: int


@dataclass(frozen=True, slots=True)
class Outcome:
    """The demo's result: the kill, the acknowledgements around it, and the comparer's verdict."""

    kill: Kill
    acks_before: int
    acks_after: int
    acks_of_partition_soon: int
    failed: int
    verdict: Mapping[str, Any]
    senders: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    """The acknowledgements of each sender, before and after the kill."""

    def proves_nothing(self) -> list[str]:
        """Return why this run is no proof; empty if it is one."""
        reasons = [
            f"the {name} got no acknowledgement {'after' if before else 'before'} the kill"
            for name, (before, after) in self.senders.items()
            if not (before and after)
        ]
        if self.kill.term_after == self.kill.term_before:
            reasons.append(f"the term of partition {self.kill.partition} did not change: {self.kill.term_before}")
        if self.acks_before + self.acks_after < RECORDS_MIN:
            reasons.append(f"{self.acks_before + self.acks_after} records were acknowledged, fewer than {RECORDS_MIN}")
        if not self.acks_of_partition_soon:
            reasons.append(
                f"no record sent to partition {self.kill.partition} after the kill was acknowledged within "
                f"{REVIVAL_SECONDS:g} s"
            )
        return reasons

    def is_clean(self) -> bool:
        """Whether nothing was lost, doubled or given up."""
        return not (self.verdict["lost"] or self.verdict["duplicated"] or self.failed)


class Story:
    """One run of the scenario.

    Args:
        cluster: three nodes that serve.
        screen: where it is shown.
    """

    def __init__(self, cluster: DevCluster, screen: Screen) -> None:
        self._cluster = cluster
        self._screen = screen
        self._folder = cluster.folder / "notes"
        self._producers: list[Child] = []
        self._members: list[Child] = []
        self._workers: list[Child] = []
        self._left: list[Child] = []
        self._others: list[Child] = []
        self._begin = 0.0

    async def run(self) -> Outcome:
        """Run the scenario.

        Raises:
            QuorumlogError: the cluster does not do what it is asked, or a process of the demo ended with an error.
        """
        jobs_folder(self._folder).mkdir(parents=True)
        try:
            async with aio.connect(self._cluster.bootstrap, client_id="quorumlog-demo") as client:
                return await self._run(client)
        finally:
            # In case of an error; otherwise everybody has ended already.
            for child in [*self._producers, *self._members, *self._workers, *self._left, *self._others]:
                await child.end()

    async def _run(self, client: aio.Client) -> Outcome:
        await client.topics.create(TOPIC, partitions=PARTITIONS, replicas=REPLICAS)
        await client.queues.create(QUEUE, replicas=REPLICAS, dead_letters=None)
        await self._start_producers(client)
        for _ in range(MEMBERS):
            await self._join()
        for number in range(1, WORKERS + 1):
            await self._start_worker(number)
        first, second, publisher = names = [child.name for child in self._producers]
        self._screen.event(
            f"a {first} and a {second} send samples of this machine's processes to {PARTITIONS} partitions; a group of "
            f"{MEMBERS} aggregates them"
        )
        self._screen.event(f"a {publisher} sends jobs to a queue; {WORKERS} workers share them")
        deadline = monotonic() + START_SECONDS
        await self._while(lambda: not self._all_work() and monotonic() < deadline)
        self._begin = monotonic()
        await self._until(KILL_AT)
        kill = await self._kill_leader(client)
        await self._until(JOIN_AT)
        await self._join()
        self._screen.event(f"member {len(self._members)} joins the group")
        await self._until(RESTART_AT)
        restarted = await self._restart(kill.node_id)
        await self._until(LEAVE_AT)
        await self._leave()
        await self._until(END_AT)
        failed = await self._finish(client)
        verdict = await self._compare()
        await restarted.stop()
        return _outcome(kill, failed, self._folder, verdict, names)

    # -- processes

    async def _child(self, name: str, *command: str) -> Child:
        child = Child(name, self._folder)
        await child.start(*command)
        return child

    def _common(self) -> tuple[str, ...]:
        return "--bootstrap", self._cluster.bootstrap, "--topic", TOPIC, "--folder", str(self._folder)

    async def _start_producers(self, client: aio.Client) -> None:
        cluster = self._cluster
        # AMQP clients can use any node. The queue's leader will be killed, so the publisher begins at the next one.
        leader, _ = await self._leader(client, 0, after_term=0, topic=QUEUE)
        amqp = ",".join(cluster.amqp_addresses[leader:] + cluster.amqp_addresses[:leader])
        await self._start_producer("native producer", "producer", cluster.bootstrap, TOPIC)
        if self._has("confluent_kafka", "confluent-kafka"):
            await self._start_producer("Kafka producer", "kafka_producer", cluster.kafka_bootstrap, TOPIC)
        else:
            await self._start_producer("second native producer", "producer", cluster.bootstrap, TOPIC)
        if self._has("pika", "'pika<2'"):
            await self._start_producer("pika publisher", "amqp_publisher", amqp, QUEUE)
        else:
            await self._start_producer("native publisher", "producer", cluster.bootstrap, QUEUE)

    def _has(self, module: str, package: str) -> bool:
        if not (found := find_spec(module) is not None):
            self._screen.event(f"the native client stands in for {module}; to see that one: pip install {package}")
        return found

    async def _start_producer(self, name: str, module: str, bootstrap: str, topic: str) -> None:
        folder, rate = (jobs_folder(self._folder), JOB_RATE) if topic == QUEUE else (self._folder, RATE)
        arguments = ["--bootstrap", bootstrap, "--topic", topic, "--folder", str(folder)]
        arguments += ["--producer", str(len(self._producers) + 1), "--rate", str(rate)]
        self._producers.append(await self._child(name, f"quorumlog.cli.demo.{module}", *arguments))

    async def _start_worker(self, number: int) -> None:
        arguments = ["--bootstrap", self._cluster.bootstrap, "--queue", QUEUE]
        arguments += ["--folder", str(jobs_folder(self._folder)), "--number", str(number)]
        self._workers.append(await self._child(f"worker {number}", "quorumlog.cli.demo.worker", *arguments))

    async def _join(self) -> None:
        number = len(self._members) + len(self._left) + 1
        arguments = (*self._common(), "--group", GROUP, "--member", str(number))
        self._members.append(await self._child(f"member {number}", "quorumlog.cli.demo.member", *arguments))

    async def _leave(self) -> None:
        leaving = self._members.pop(0)
        self._left.append(leaving)
        last = await leaving.stop()
        self._screen.event(f"{leaving.name} has left the group after {last['consumed']} records")

    # -- waiting

    async def _until(self, seconds: float) -> None:
        await self._while(lambda: monotonic() < self._begin + seconds)

    async def _while(self, condition: Callable[[], bool]) -> None:
        while condition():
            self._watch()
            await asyncio.sleep(POLL_SECONDS)

    def _all_work(self) -> bool:
        sending = all(child.last.get("acked") for child in self._producers)
        return sending and all(child.last.get("partitions") for child in self._members)

    def _watch(self) -> None:
        for child in [*self._producers, *self._members, *self._workers]:
            child.check()
        self._update()

    def _update(self) -> None:
        members = sorted([*self._members, *self._left], key=lambda child: child.name)
        jobs = sum(child.last.get("done", 0) for child in self._workers)
        if self._begin:
            self._screen.update([child.last for child in self._producers], [child.last for child in members], jobs)

    # -- the steps of the scenario

    async def _kill_leader(self, client: aio.Client) -> Kill:
        ends = await client.offsets(TOPIC, at="latest")
        queue_leader, _ = await self._leader(client, 0, after_term=0, topic=QUEUE)
        partitions = (await client.topics.describe(TOPIC)).partitions
        beside_queue = [one.partition for one in partitions if one.leader == queue_leader and ends[one.partition]]
        partition = max(beside_queue or ends, key=lambda number: ends[number])
        leader, term = await self._leader(client, partition, after_term=0)
        node = self._cluster.nodes[leader]
        at = monotonic()
        os.kill(node.pid, signal.SIGKILL)
        self._screen.event(
            f"killed node {leader} (pid {node.pid}, SIGKILL), the leader of partition {partition} in term {term}"
            + (", and of the queue" if leader == queue_leader else "")
        )
        try:
            successor, term_after = await self._leader(client, partition, after_term=term)
        except NoLeader:
            return Kill(leader, node.pid, partition, at, term, term)
        self._screen.event(f"node {successor} leads partition {partition} in term {term_after}")
        return Kill(leader, node.pid, partition, at, term, term_after)

    async def _leader(self, client: aio.Client, partition: int, after_term: int, topic: str = TOPIC) -> tuple[int, int]:
        """Return the node that says itself that it leads a partition in a term above `after_term`, and its term.

        Raises:
            NoLeader: none does within ELECTION_SECONDS.
        """
        deadline = monotonic() + ELECTION_SECONDS
        while monotonic() < deadline:
            self._watch()
            try:
                nodes = (await client.cluster.status(timeout=2.0)).nodes
            except QuorumlogError as error:
                if not error.retriable:
                    raise
                nodes = ()
            found = [
                (replica.leader_epoch, node.node_id)
                for node in nodes
                for replica in node.replicas
                if (replica.topic, replica.partition, replica.leader) == (topic, partition, node.node_id)
                and replica.leader_epoch > after_term
            ]
            if found:
                term, leader = max(found)
                return leader, term
            await asyncio.sleep(POLL_SECONDS)
        raise NoLeader(f"{topic}[{partition}] has no leader in a term above {after_term}")

    async def _restart(self, node_id: int) -> Child:
        config = self._cluster.nodes[node_id].config
        child = await self._child(f"node {node_id}", "quorumlog", "node", "--config", str(config))
        self._others.append(child)
        self._screen.event(f"node {node_id} restarted (pid {child.pid})")
        return child

    async def _finish(self, client: aio.Client) -> int:
        """Stop the producers, let the group read what is left, stop the members; returns the records given up."""
        for producer in self._producers:
            producer.tell_to_stop()
        last = [await producer.wait() for producer in self._producers]
        self._screen.event("the producers have stopped; the group and the workers take what is left")
        await self._drain(client)
        for member in [*self._members, *self._workers]:
            member.tell_to_stop()
        for member in [*self._members, *self._workers]:
            await member.wait()
        return sum(int(said["failed"]) for said in last)

    async def _drain(self, client: aio.Client) -> None:
        deadline = monotonic() + DRAIN_SECONDS
        while (lag := await _backlog(client)) > 0:
            if monotonic() >= deadline:
                raise ChildFailed(f"{lag} records and jobs are still waiting after {DRAIN_SECONDS:g} s")
            for member in [*self._members, *self._workers]:
                member.check()
            self._update()
            await asyncio.sleep(POLL_SECONDS)

    async def _compare(self) -> Mapping[str, Any]:
        self._screen.event("comparing the acknowledged records with every replica and with the consumed records")
        comparer = await self._child("comparer", "quorumlog.cli.demo.comparer", *self._common())
        self._others.append(comparer)
        return await comparer.wait()


async def _backlog(client: aio.Client) -> int:
    queue = await client.queues.describe(QUEUE)
    return (await client.groups.describe(GROUP)).lag + queue.ready + queue.leased + queue.delayed


def _outcome(kill: Kill, failed: int, folder: Path, verdict: Mapping[str, Any], names: list[str]) -> Outcome:
    acks = list(read_acks(folder))
    soon = sum(_shows_revival(ack, kill) for ack in acks)
    acks += read_acks(jobs_folder(folder))
    counts = Counter((ack.identity.producer, ack.acked_at > kill.at) for ack in acks)
    senders = {name: (counts[number, False], counts[number, True]) for number, name in enumerate(names, 1)}
    before = sum(count for count, _ in senders.values())
    return Outcome(kill, before, len(acks) - before, soon, failed, verdict, senders)


def _shows_revival(ack: Ack, kill: Kill) -> bool:
    """Whether the record can only have been acknowledged by a new leader of the partition, and soon."""
    return ack.partition == kill.partition and ack.sent_at > kill.at and ack.acked_at <= kill.at + REVIVAL_SECONDS
