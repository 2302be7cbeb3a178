"""Health findings, one per cause: a lost majority is one finding, however many partitions it affects.

A finding carries the ids of the nodes at fault, so that `doctor` can merge what several nodes report about them.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final, override

from quorumlog.common.findings import PEER_UNREACHABLE, finding, nodes_named
from quorumlog.common.text import first_few
from quorumlog.node.broker.cleanup.retention import Held, Retention
from quorumlog.node.broker.core.cluster.replica_manager import ReplicaManager, era_of
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.resources.cold_reads import HANGING_SECONDS
from quorumlog.node.broker.core.resources.disk_delay import SLOW_DISK_MS
from quorumlog.node.broker.core.resources.loop_lag import LAGGING_MS
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.health.copy_findings import copy_findings
from quorumlog.node.broker.health.failures import failure_findings
from quorumlog.node.broker.health.placement_findings import placement_findings
from quorumlog.node.broker.health.reclaimable import reclaimable_findings
from quorumlog.node.broker.produce.stages import PRESSURE_MAX
from quorumlog.node.broker.repair.entry_repair import EntryRepair
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.datadir.opened import NodeState, Opened, Severity
from quorumlog.node.storage.startup.open import ENTERED_REPAIR, REPAIR_FIX
from quorumlog.proto import client_pb2
from quorumlog.proto.names import internal_last, is_internal

LEADERLESS_SECONDS: Final = 3.0
"""A Raft group with a live majority is reported after this long without a leader. An election takes less."""

CLOCK_DIFFERENCE_SECONDS_MAX: Final = 5.0
"""The tolerated difference between a node's clock and its peers'. Any time service keeps it far smaller."""

HEARD_LATE_SECONDS_PER_LAG_MS: Final = 0.1
"""Extra tolerance per millisecond of event-loop lag: a lagging node reads its peers' clocks late, and seems ahead."""

LOG_AHEAD_MS_MAX: Final = 3_600_000
"""How far a log's last append time may be ahead of the cluster's time."""

CHECK_DISK: Final = "check the disk (dmesg, smartctl)"
KEEP_QUARANTINE: Final = "keep quarantine/ until every partition has all its replicas"

_SEVERITIES: Final = {
    Severity.INFO: client_pb2.INFO,
    Severity.WARNING: client_pb2.WARNING,
    Severity.ERROR: client_pb2.PROBLEM,
}


def findings_of_opening(opened: Opened, node_id: int) -> Iterator[client_pb2.Finding]:
    """The findings from opening the data folder."""
    for found in opened.findings:
        # Storage does not know how a wiped node rejoins: see `wiped_fix`.
        fix = KEEP_QUARANTINE if opened.state is NodeState.WIPED else found.fix
        severity = _SEVERITIES[found.severity]
        yield finding(severity, found.code, node_id, found.message, fix)


def has_forgotten(replica: Replica, opened: Opened, catalogue: Catalogue) -> bool:
    """Whether a replica is in REPAIR because it lost data, rather than because it is new and catching up."""
    if replica.counting:
        return False
    if replica.descriptor.voters:  # an initial replica of its Raft group
        return True
    if opened.state is not NodeState.REPAIR:
        return False
    # `opened.state` is from startup, and stays REPAIR after the repair has ended.
    found = catalogue.partition_of(replica.group_id)
    return found is None or any(one.node_id == replica.node_id for one in found[1].voted)


class Findings(Service):
    """Collects this node's health findings, without changing the broker's state."""

    def __init__(
        self,
        context: BrokerContext,
        opened: Opened,
        replica_manager: ReplicaManager,
        retention: Retention,
        entry_repair: EntryRepair,
    ) -> None:
        self._opened = opened
        self._catalogue = context.catalogue
        self._multi = context.multi
        self._replica_manager = replica_manager
        self._liveness = context.liveness
        self._retention = retention
        self._gate = context.gate
        self._full = context.health.full
        self._is_paused = context.health.is_paused
        self._space = context.space
        self._stalled = context.cluster.stalled
        self._reads = context.cold
        self._lag = context.lag
        self._disk = context.disk
        self._entry_repair = entry_repair
        self._clock = context.clock
        self._node_id = replica_manager.node_id
        self._me = f"node {replica_manager.node_id}"
        self._looked_at = 0.0
        self._leaderless_since: dict[int, float] = {}
        self._services = context.services
        self._supervisor = context.supervisor

    @override
    def tick(self, now: float) -> None:
        """Remember since when each group has had no leader."""
        if now < self._looked_at + 1.0:
            return
        self._looked_at = now
        leaderless = [group_id for group_id, one in self._multi.active.items() if not one.raft.leader_id]
        self._leaderless_since = {group_id: self._leaderless_since.get(group_id, now) for group_id in leaderless}

    def look(self, speaking: Collection[int] = ()) -> Iterator[client_pb2.Finding]:
        """What is wrong, as far as this node can see, and what to do.

        Args:
            speaking: nodes that answer, but not as cluster members.
        """
        in_repair = any(has_forgotten(one, self._opened, self._catalogue) for one in self._multi.replicas.values())
        for found in findings_of_opening(self._opened, self._node_id):
            if self._opened.state is NodeState.WIPED:
                # The finding is from startup. This code runs only on a member, so the node has been readmitted.
                found.severity = client_pb2.INFO
                found.message += "; the node has since been readmitted"
            elif found.code == ENTERED_REPAIR and not in_repair:
                found.severity = client_pb2.INFO
                found.message += "; the repair has since completed"
                found.fix = CHECK_DISK
            yield found
        if self._gate.disk_full is not None:
            yield finding(
                client_pb2.PROBLEM,
                "DISK_FULL",
                self._node_id,
                self._gate.disk_full,
                "free disk space, or shorten the retention of topics",
            )
        yield from reclaimable_findings(
            self._node_id,
            self._opened.storage,
            self._multi.replicas.values(),
            is_disk_full=self._gate.disk_full is not None,
        )
        if (seconds := self._reads.waited_seconds()) >= HANGING_SECONDS:
            message = f"a disk read has been blocked for {seconds:.0f} s: lagging consumers are stalled on this node"
            yield finding(
                client_pb2.PROBLEM,
                "DISK_READ_BLOCKED",
                self._node_id,
                message,
                f"{CHECK_DISK}; stop the node to move leadership to other nodes",
            )
        if self._lag.ms > LAGGING_MS:
            yield finding(
                client_pb2.WARNING,
                "EVENT_LOOP_LAG",
                self._node_id,
                f"event loop lag is {self._lag.ms} ms; leadership moves to much faster nodes, if any",
                "give the node a full CPU core (check container limits and other processes) and make sure it "
                "does not swap; if it already saturates a core, add nodes",
            )
        yield from self._slow_disk()
        yield from self._forgotten()
        yield from self._stopped()
        yield from failure_findings(self._node_id, self._supervisor)
        yield from self._damaged()
        yield from self._few_voters()
        yield from self._wrong_times()
        silent = {
            node_id
            for node_id in self._catalogue.nodes
            if node_id != self._node_id and not self._liveness.is_alive(node_id)
        }
        guilty: set[int] = set()
        yield from self._leaderless(guilty)
        yield from self._never_led(silent, guilty)
        for node_id in sorted(silent - guilty - set(speaking)):
            address = self._catalogue.nodes[node_id].peer_address
            yield finding(
                client_pb2.WARNING,
                PEER_UNREACHABLE,
                node_id,
                f"unreachable from {self._me}; its peer address is {address}",
                "start it again, or check the network between the two",
            )
        yield from self._held()
        yield from self._services.all_findings()
        yield from placement_findings(
            self._catalogue,
            lambda node_id: node_id == self._node_id or self._liveness.is_alive(node_id),
            self._full(),
            self._stalled(),
        )
        if (progress := self._space.progress()) is not None:
            yield from copy_findings(progress, self._space.seconds_left())

    def _slow_disk(self) -> Iterator[client_pb2.Finding]:
        if self._disk.without_lag(self._lag.ms) > SLOW_DISK_MS:
            refusing = self._gate.pressure > PRESSURE_MAX
            effect = "the database is behind, and refuses producers" if refusing else f"writes wait {self._disk.ms} ms"
            yield finding(
                client_pb2.WARNING,
                "DISK_SLOW",
                self._node_id,
                f"its disk is slow: {effect}; leadership moves to much faster nodes, if any",
                f"raise the volume's throughput or IOPS (its burst credits may have run out), or {CHECK_DISK}",
            )

    def _forgotten(self) -> Iterator[client_pb2.Finding]:
        replicas = self._multi.replicas.values()
        if lost := sorted(self._replica_manager.lost.values()):
            yield finding(
                client_pb2.PROBLEM,
                "REPLICAS_LOST",
                self._node_id,
                f"{_count(len(lost), 'replica was', 'replicas were')} lost from the database: {first_few(lost)}; "
                "recreated in repair, without voting or leading",
                REPAIR_FIX,
            )
        # A replica that was added to an existing Raft group is only catching up.
        forgetful = [one for one in replicas if has_forgotten(one, self._opened, self._catalogue)]
        repaired = [one for one in forgetful if one.group_id not in self._replica_manager.lost]
        if repaired:
            yield finding(
                client_pb2.PROBLEM,
                "REPLICAS_IN_REPAIR",
                self._node_id,
                f"{len(repaired)} of its {len(replicas)} replicas are in repair (they lost durable state, and cannot "
                f"vote or lead until they catch up): {first_few(_names(repaired))}",
                REPAIR_FIX,
            )

    def _stopped(self) -> Iterator[client_pb2.Finding]:
        stopped = {_name(one): one.stopped for one in self._multi.replicas.values() if one.stopped and not one.failed}
        if stopped:
            reasons = [f"{name} ({reason})" for name, reason in sorted(stopped.items())]
            yield finding(
                client_pb2.PROBLEM,
                "REPLICAS_STOPPED",
                self._node_id,
                f"{_count(len(stopped), 'replica has', 'replicas have')} stopped: {first_few(reasons)}",
                "start the release that wrote the entry, or a newer one",
            )

    def _damaged(self) -> Iterator[client_pb2.Finding]:
        damaged = [one for one in self._multi.replicas.values() if one.stopped is None and one.log.has_damage]
        alone = [one for one in damaged if len(one.members) == 1]
        if alone:
            entries = _count(sum(len(one.log.damaged) for one in alone), "entry is", "entries are")
            yield finding(
                client_pb2.PROBLEM,
                "ENTRIES_UNREPAIRABLE",
                self._node_id,
                f"{entries} damaged, with no other replica to repair from: {first_few(_names(alone))}",
                f"{CHECK_DISK}; quorumlog cluster reassign gives a topic more replicas",
            )
        elsewhere = [one for one in damaged if len(one.members) > 1]
        if elsewhere:
            entries = _count(sum(len(one.log.damaged) for one in elsewhere), "entry is", "entries are")
            yield finding(
                client_pb2.WARNING,
                "ENTRIES_DAMAGED",
                self._node_id,
                f"{entries} damaged and being fetched from other replicas: {first_few(_names(elsewhere))}",
                CHECK_DISK,
            )
        elif self._entry_repair.repaired:
            repaired = _count(self._entry_repair.repaired, "damaged entry was", "damaged entries were")
            yield finding(
                client_pb2.INFO,
                "ENTRIES_REPAIRED",
                self._node_id,
                f"{repaired} repaired from other replicas since the node started",
                CHECK_DISK,
            )

    def _few_voters(self) -> Iterator[client_pb2.Finding]:
        """Report the recovered Raft groups led here that have fewer voters than the cluster metadata lists."""
        few = []
        for replica in self._multi.replicas.values():
            group = self._catalogue.group(replica.group_id) if replica.leads and era_of(replica) else None
            if group is not None and era_of(replica) > group.settled_era and len(replica.voters) < len(group.replicas):
                few.append(f"{_name(replica)} ({len(replica.voters)} of {len(group.replicas)})")
        if few:
            yield finding(
                client_pb2.WARNING,
                "TOO_FEW_VOTERS",
                self._node_id,
                "recovered partitions have fewer voters than replicas, so writes are less durable: "
                f"{first_few(internal_last(few))}",
                "wait for the other replicas to catch up; start the nodes that are down, or drain those that "
                "are permanently lost",
            )

    def _wrong_times(self) -> Iterator[client_pb2.Finding]:
        now_ms = self._clock.wall_ms()
        earlier_ms = self._clock.earlier_wall_ms()
        machine_ms = self._clock.machine_wall_ms()
        # If two clocks differ, both are reported, because either may be wrong.
        seconds = (machine_ms - (earlier_ms if machine_ms > earlier_ms else now_ms)) / 1000
        if max(-seconds, seconds - HEARD_LATE_SECONDS_PER_LAG_MS * self._lag.ms) > CLOCK_DIFFERENCE_SECONDS_MAX:
            yield finding(
                client_pb2.WARNING,
                "CLOCK_SKEW",
                self._node_id,
                f"its clock is {_duration(abs(seconds))} {'ahead of' if seconds > 0 else 'behind'} the others",
                "synchronize the clocks of all nodes with NTP (timedatectl set-ntp true)",
            )
        latest_ms = {
            _name(one): one.log.last_append_time_ms
            for one in self._multi.replicas.values()
            if one.leads and one.partition is not None
        }
        ahead = [name for name, time_ms in latest_ms.items() if time_ms > now_ms + LOG_AHEAD_MS_MAX]
        if ahead:
            longest = _duration((max(latest_ms.values()) - now_ms) / 1000)
            yield finding(
                client_pb2.WARNING,
                "TIMESTAMPS_AHEAD",
                self._node_id,
                f"a wrong clock left timestamps in {_count(len(ahead), 'log', 'logs')} led here up to "
                f"{longest} ahead, which delays deletion by retention.ms by as much: {first_few(ahead)}",
                "limit these topics by retention.bytes, or switch to new topics",
            )

    def _leaderless(self, guilty: set[int]) -> Iterator[client_pb2.Finding]:
        """Report leaderless Raft groups: those that have lost their majority, and separately the others. Adds the
        silent nodes at fault to `guilty`.
        """
        dead: list[Replica] = []
        electing: list[Replica] = []
        for replica in self._multi.replicas.values():
            if replica.raft.leader_id or replica.stopped is not None or not replica.voters:
                continue  # one that has no voters is new here, and has not heard of its group yet
            if self._is_paused(replica):
                continue
            others = [voter for voter in replica.voters if voter != self._node_id]
            silent = [voter for voter in others if not self._liveness.is_alive(voter)]
            votes = len(others) - len(silent) + (self._node_id in replica.voters and replica.counting)
            if silent and 2 * votes <= len(replica.voters):
                guilty.update(silent)
                dead.append(replica)
            elif self._is_long_without_leader(replica):
                electing.append(replica)
        total = f"of the {len(self._multi.replicas)} Raft groups on {self._me} have no leader"
        if dead:
            nodes = nodes_named(guilty)
            yield finding(
                client_pb2.PROBLEM,
                "MAJORITY_LOST",
                guilty,
                f"unreachable from {self._me}, and without a majority {len(dead)} {total}: {first_few(_names(dead))}",
                f"start {nodes} again, or check the network between them and {self._me}, and its peer_advertised; if "
                "all nodes have new addresses, register each: quorumlog cluster add PEER_ADDRESS; only if they are "
                "permanently lost: quorumlog cluster recover shows what can be saved",
            )
        if electing:
            yield finding(
                client_pb2.PROBLEM,
                "NO_LEADER",
                self._node_id,
                f"{len(electing)} {total}, although a majority of the voters is reachable: "
                f"{first_few(_names(electing))}",
                "check again shortly; if this persists, see the node logs: if a majority of replicas is in repair, or "
                "the only good copies of a damaged entry are on unreachable nodes, recovery is not automatic, and "
                "quorumlog cluster recover shows what can be saved",
            )

    def _never_led(self, silent: set[int], guilty: set[int]) -> Iterator[client_pb2.Finding]:
        """Report new replicas whose Raft groups are on silent nodes, and add those nodes to `guilty`."""
        waiting: list[Replica] = []
        missed: set[int] = set()
        for replica in self._multi.replicas.values():
            if replica.voters or replica.raft.leader_id or not self._is_long_without_leader(replica):
                continue
            found = self._catalogue.partition_of(replica.group_id)
            if found is not None and (holders := found[1].holders & silent):
                waiting.append(replica)
                missed |= holders
        if waiting:
            guilty |= missed
            nodes = nodes_named(missed)
            yield finding(
                client_pb2.PROBLEM,
                "NEW_REPLICAS_NO_LEADER",
                missed,
                f"unreachable from {self._me}, whose new replicas have no leader to copy from: "
                f"{first_few(_names(waiting))}",
                f"start {nodes} again, or check the network; only if permanently lost: quorumlog cluster recover "
                "shows what can be saved",
            )

    def _is_long_without_leader(self, replica: Replica) -> bool:
        return self._looked_at - self._leaderless_since.get(replica.group_id, self._looked_at) >= LEADERLESS_SECONDS

    def _held(self) -> Iterator[client_pb2.Finding]:
        by_node: dict[int, list[Held]] = defaultdict(list)
        for held in self._retention.held.values():
            by_node[held.node_id].append(held)
        for node_id, logs in sorted(by_node.items()):
            logs.sort(key=lambda held: -held.size_bytes)
            places = []
            for held in logs:
                group = self._catalogue.group(held.group_id)
                name = f"{group.topic} partition {group.partition}" if group else f"group {held.group_id}"
                places.append(f"{name} ({held.size_bytes} bytes, replicated up to index {held.match_index})")
            yield finding(
                client_pb2.WARNING,
                "RETENTION_DELAYED",
                node_id,
                f"its replicas lag, so {self._me} delays retention on "
                f"{sum(held.size_bytes for held in logs)} bytes of {_count(len(logs), 'log', 'logs')}: "
                f"{first_few(places)}",
                f"wait while node {node_id} catches up; if this persists, check its disk and network",
            )


def _duration(seconds: float) -> str:
    """Format a duration in the largest unit that gives at least 2: `36 hours`."""
    units = (("days", 86_400), ("hours", 3600), ("minutes", 60))
    unit, length = next((unit for unit in units if seconds >= 2 * unit[1]), ("seconds", 1))
    return f"{seconds / length:.0f} {unit}"


def _names(replicas: Iterable[Replica]) -> list[str]:
    """List partition names, user topics first: they tell an operator more than internal ones."""
    ordered = sorted(
        replicas,
        key=lambda one: (is_internal(one.descriptor.topic), one.descriptor.topic, one.descriptor.partition),
    )
    return [_name(replica) for replica in ordered]


def _name(replica: Replica) -> str:
    return f"{replica.descriptor.topic} partition {replica.descriptor.partition}"


def _count(number: int, one: str, many: str) -> str:
    return f"{number} {one if number == 1 else many}"
