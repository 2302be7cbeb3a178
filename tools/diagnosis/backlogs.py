"""Finds replicas and consumer groups that do not keep up.

Under load all lag a little, and no fixed threshold suits every cluster, so this compares two samples.
"""

import shlex
from collections.abc import Iterable, Iterator
from typing import Final

from quorumlog.common.findings import BACKLOG_SECONDS, KAFKA_BACKLOG_SECONDS
from quorumlog.common.findings.archives import is_archive_group
from quorumlog.common.mirrors.holds import SILENT_SECONDS, is_mirror_group
from quorumlog.common.text import first_few
from quorumlog.common.units import in_words
from quorumlog.proto.names import internal_last
from quorumlog.records import TopicPartition
from quorumlog.tools.diagnosis.causes import Diagnosis, diagnosis
from quorumlog.tools.diagnosis.consumers import GroupProgress, first_readable
from quorumlog.tools.diagnosis.sample import Sample
from quorumlog.tools.diagnosis.stalls import Stalls, is_stalled, owned_by

GROUP_STUCK: Final = "GROUP_STUCK"


def has_backlog(sample: Sample) -> bool:
    """Return whether a later sample could show that something does not keep up."""
    if _out_of_range(sample) or any(_catching_up(sample)):
        return True
    return any(group.members and group.lag for group in _readers(sample).values()) or any(
        partition.followers_behind(partition.latest.commit_index) for partition in sample.partitions.values()
    )


def seconds_to_judge(sample: Sample) -> float:
    """Return how long to wait for the later sample."""
    kafka = any(member.kafka for group in sample.groups.values() if group.lag for member in group.members)
    return KAFKA_BACKLOG_SECONDS if kafka else BACKLOG_SECONDS


def backlog_findings(earlier: Sample, later: Sample, stalls: Stalls) -> Iterator[Diagnosis]:
    yield from _catching_up(later)
    yield from _unchecked_groups(later)
    yield from _abandoned_groups(later)
    yield from _silent_mirrors(later)
    if later.at - earlier.at >= BACKLOG_SECONDS:
        yield from _replicas_behind(earlier, later)
        yield from _stuck_groups(earlier, later, stalls)
        yield from _groups_out_of_range(earlier, later)


def _readers(sample: Sample) -> dict[str, GroupProgress]:
    """The groups that should keep up. An archiver lags by design, and the nodes report one that has stalled.

    A mirror has no members, and is judged by the age of its commits.
    """
    groups = sample.groups.items()
    return {name: group for name, group in groups if not is_archive_group(name) and not is_mirror_group(name)}


def _catching_up(sample: Sample) -> Iterator[Diagnosis]:
    """Only while all nodes answer: otherwise the missing node is the cause, and is reported."""
    for answer in () if sample.examination.failures else sample.examination.answers.values():
        if answer.catching_up and answer.state == "member":
            message = "it is still catching up after its start"
            yield diagnosis("WARNING", "NODE_CATCHING_UP", answer.node_id, message, "wait before you stop another node")


def _unchecked_groups(sample: Sample) -> Iterator[Diagnosis]:
    told = sample.examination.coordinated
    if unchecked := sorted(told.listed - told.groups.keys()):
        message = f"their coordinators did not describe these in time, so they were not checked: {first_few(unchecked)}"
        yield diagnosis("INFO", "GROUPS_UNCHECKED", "groups", message, "check one with: quorumlog group describe NAME")


def _replicas_behind(earlier: Sample, later: Sample) -> Iterator[Diagnosis]:
    behind: dict[int, list[str]] = {}
    for group_id, partition in later.partitions.items():
        before = earlier.partitions.get(group_id)
        # A new leader does not know yet what its followers have.
        if before is not None and before.latest.leader_epoch == partition.latest.leader_epoch:
            for node_id in partition.followers_behind(before.latest.commit_index):
                if node_id in partition.replicas and not partition.is_in_repair(node_id):  # already reported
                    behind.setdefault(node_id, []).append(partition.name)
    for node_id in sorted(behind):
        names = internal_last(behind[node_id])
        yield diagnosis(
            "WARNING",
            "REPLICAS_LAGGING",
            node_id,
            f"lags by at least {later.at - earlier.at:.0f} s, so these are under-replicated: {first_few(names)}",
            "none if it just restarted; if this persists, check its disk (dmesg, smartctl) and network, "
            f"or move its replicas: quorumlog cluster drain {node_id}",
        )


def _abandoned_groups(sample: Sample) -> Iterator[Diagnosis]:
    """The largest lag first, because people are shown only the first few."""
    groups = _readers(sample)
    for name in sorted(groups, key=lambda name: -groups[name].lag):
        group = groups[name]
        if group.lag and not group.members:
            yield diagnosis(
                "WARNING",
                "GROUP_NO_MEMBERS",
                f"group {name}",
                f"has no members, and a lag of {_lag_text(group)}",
                f"start its consumers; if unused: quorumlog group delete {shlex.quote(name)}",
            )


def _silent_mirrors(sample: Sample) -> Iterator[Diagnosis]:
    for name, seconds in sorted(sample.examination.coordinated.silent_seconds.items()):
        if seconds > SILENT_SECONDS:
            yield diagnosis(
                "WARNING",
                "GROUP_NO_MEMBERS",
                f"group {name}",
                f"keeps tombstones for a mirror that has been silent for {seconds / 60:.0f} minutes",
                f"start the mirror; if it is gone or promoted: quorumlog group delete {shlex.quote(name)}",
            )


def _lag_text(group: GroupProgress) -> str:
    return f"at least {group.lag}" if group.leaderless else str(group.lag)


def _out_of_range(sample: Sample) -> set[tuple[str, TopicPartition, int, str]]:
    """Return (group, partition, committed offset, the end of the log that it is past)."""
    led = (partition.latest for partition in sample.partitions.values() if partition.leader is not None)
    logs = {TopicPartition(log.topic, log.partition): log for log in led}
    return {
        (name, place, offset, "start" if offset < first_readable(log) else "end")
        for name, group in _readers(sample).items()
        for place, offset in group.offsets.items()
        if (log := logs.get(place)) is not None
        and (0 <= offset < first_readable(log) or offset > max(log.high_watermark, log.log_end_offset))
    }


def _groups_out_of_range(earlier: Sample, later: Sample) -> Iterator[Diagnosis]:
    """One sample is not enough: a busy group may commit after its partition's end was read."""
    found: dict[tuple[str, str, str], list[TopicPartition]] = {}
    in_archive: dict[str, list[TopicPartition]] = {}
    archives = [group.archived for name, group in later.groups.items() if is_archive_group(name)]
    # Nodes that serve an archive know where it begins. An archiver's report may be from before a deletion.
    served = {one.latest.topic for one in later.partitions.values() if one.latest.HasField("archive_start_offset")}
    for name, place, offset, side in sorted(_out_of_range(earlier) & _out_of_range(later)):
        may_be_archived = side == "start" and place.topic not in served
        if may_be_archived and any(offset in archived.get(place, ()) for archived in archives):
            in_archive.setdefault(name, []).append(place)
        else:
            found.setdefault((name, place.topic, side), []).append(place)
    for name, places in in_archive.items():
        yield diagnosis(
            "WARNING",
            "GROUP_IN_ARCHIVE",
            f"group {name}",
            f"its committed offset is before the start of {first_few([str(place) for place in places])}, "
            "so only consumers that read the topic's archive can go on",
            "none if its consumers have archive=; otherwise give them that. A reset would skip the archived records",
        )
    for (name, topic, side), places in found.items():
        options = " ".join(f"-p {place.partition}" for place in places)
        yield diagnosis(
            "PROBLEM" if side == "end" else "WARNING",
            "GROUP_OUT_OF_RANGE",
            f"group {name}",
            f"its committed offset is {'beyond' if side == 'end' else 'before'} the {side} of "
            f"{first_few([str(place) for place in places])}, so its consumers get OffsetOutOfRange",
            f"stop its consumers, then: quorumlog group reset {name} -t {topic} {options} --to {side}",
        )


def _stuck_groups(earlier: Sample, later: Sample, stalls: Stalls) -> Iterator[Diagnosis]:
    for name, group in _readers(later).items():
        before = earlier.groups.get(name)
        due = [one for one in group.members if not one.kafka or later.at - earlier.at >= KAFKA_BACKLOG_SECONDS]
        stuck = [one for one in due if before is not None and is_stalled(one, before, group)]
        if stuck:
            waiting = [str(place) for member in stuck for place in owned_by(member) if group.lags.get(place)]
            seconds = max(later.at - earlier.at, min(stalls.seconds(name, member, later.at) for member in stuck))
            yield diagnosis(
                "WARNING",
                GROUP_STUCK,
                f"group {name}",
                f"has a lag of {_lag_text(group)}, and for at least {_at_least(seconds)} nothing was committed by "
                f"{first_few([repr(member.client_id) for member in stuck])}, which owns {first_few(waiting)}",
                "none if a record takes that long to process; otherwise find where the consumer hangs, or restart it: "
                f"quorumlog group describe {shlex.quote(name)} shows the offsets",
            )


def stuck_finding(diagnoses: Iterable[Diagnosis], group: str) -> Diagnosis | None:
    """Return the finding that a member of this group does not get on, if there is one."""
    return next((one for one in diagnoses if one.code == GROUP_STUCK and one.subject == f"group {group}"), None)


def _at_least(seconds: float) -> str:
    """Rounded down, from two minutes on to whole minutes."""
    return in_words(seconds // 60 * 60 if seconds >= 120 else int(seconds))
