"""Which differences stop a promotion, and what a mirror's stored state means."""

import asyncio
from contextlib import nullcontext

import pytest

from quorumlog.common.mirrors.health import health_of
from quorumlog.common.mirrors.problems import LEFT_BEHIND, add_problem
from quorumlog.proto.internal_pb2 import MirrorReport, TopicMirror
from quorumlog.proto.mirror_pb2 import DescribeMirrorResponse, MirroredTopic
from quorumlog.tools.mirror import promote
from quorumlog.tools.mirror.differences import Bounds, GroupOffsets, differences_of, expiry_of
from quorumlog.tools.mirror.source import MirrorError

EQUAL = Bounds(source_start=10, source_end=100, start=10, end=100)


def losses(bounds, groups, policy="delete", own=(), partitions=None):
    mirror = TopicMirror(report={"details": {}}, own_configs=own)
    topic = MirroredTopic(group_ids=range(partitions or len(bounds)), configs={"cleanup.policy": policy}, mirror=mirror)
    return [one.loses for one in differences_of(topic, bounds, groups)]


@pytest.mark.parametrize(
    ("offsets", "expected"),
    [
        pytest.param(({0: 20}, {0: 20}), [], id="equal"),
        pytest.param(({1: 80}, {1: 50}), [], id="waits for the records"),
        pytest.param(({0: 20}, {0: 21}), [True], id="ahead"),
        pytest.param(({0: 2}, {0: 10}), [False], id="ahead by deleted records"),
        pytest.param(({0: 20}, {0: 20, 1: 30}), [True], id="a partition that it has read only here"),
        pytest.param(({0: 20}, {}), [True], id="missing"),
        pytest.param(({0: 20}, {}, False), [False], id="left out"),
        pytest.param(({0: 20}, {0: 19}), [False], id="behind"),
        pytest.param(({0: 200}, {0: 100}), [False], id="beyond the end"),
        pytest.param(({}, {0: 20}), [False], id="only here"),
    ],
)
def test_only_a_group_that_may_skip_records_needs_force(offsets, expected):
    assert losses([EQUAL, EQUAL._replace(end=50)], {"g": GroupOffsets(*offsets)}) == expected


@pytest.mark.parametrize(("commit", "is_served", "expected"), [(9, True, [True]), (10, True, []), (9, False, [])])
def test_a_group_in_an_archive_that_only_the_source_serves_needs_force(commit, is_served, expected):
    topic = MirroredTopic(group_ids=[1])
    groups = {"g": GroupOffsets({0: commit}, {0: commit})}
    assert [one.loses for one in differences_of(topic, [EQUAL], groups, is_served=is_served)] == expected


def test_a_later_log_start_loses_records_unless_compaction_has_moved_it():
    later = [EQUAL._replace(start=11)]
    assert losses(later, {}) == losses(later, {}, "compact,delete", ["retention.ms"]) == [True]
    assert losses(later, {}, "compact") == losses(later, {}, "compact,delete") == [False]
    assert losses([EQUAL._replace(start=9)], {}) == losses([EQUAL], {}, partitions=2) == [False]


@pytest.mark.parametrize(("commit", "loses"), [(49, True), (50, False)])
def test_retention_after_the_promotion_needs_force_only_for_unread_records(commit, loses):
    groups = {"g": GroupOffsets({0: commit}, {0: commit})}
    assert [one.loses for one in expiry_of(0, 10, {"retention.bytes": 50}, groups)] == [loses]


@pytest.mark.parametrize(
    ("fields", "state"),
    [
        ({"contact_ms": 99_000, "report": {"details": {"behind_since_ms": 90_000}}}, "following"),
        ({"contact_ms": 99_000, "report": {"details": {"behind_since_ms": 30_000}}}, "lagging"),
        ({"contact_ms": 99_000, "report": {"problems": ["no leader"]}}, "stalled"),
        ({"contact_ms": 85_000}, "unknown"),
        ({"contact_ms": 30_000}, "stalled"),
        ({"promoted": True}, "promoted"),
        ({"promoted": True, "diverged": "it grows"}, "diverged"),
    ],
)
def test_states(fields, state):
    health = health_of(TopicMirror(**fields), 100_000)
    assert (health.state, not health.problems) == (state, state in ("following", "unknown", "promoted"))
    assert health.lag_is_current == (state in ("following", "lagging"))


class SlowTarget:
    """Each look takes ten seconds. Every tenth finds a report with one more record copied."""

    name, timeout = "old", 30

    def __init__(self, dies_at, copies):
        self.now, self._dies_at, self._copies = 0, dies_at, copies

    async def update(self, topics):
        pass

    async def describe(self):
        self.now += 10
        rounds = (alive := min(self.now, self._dies_at)) // 100
        report = {"answers": rounds, "source_ends": [5], "copied_ends": [min(rounds, self._copies)], "details": {}}
        mirror = TopicMirror(contact_ms=alive * 1000, asked=rounds, report=report)
        return DescribeMirrorResponse(topics=[MirroredTopic(name="t", mirror=mirror)])


@pytest.mark.parametrize(
    ("dies_at", "copies", "refusal"), [(999, 5, ""), (70, 5, "not reported"), (999, 3, "not copied")]
)
def test_promote_times_out_only_without_progress(monkeypatch, dies_at, copies, refusal):
    target = SlowTarget(dies_at, copies)
    monkeypatch.setattr(f"{promote.Deadline.__module__}.monotonic", lambda: target.now)
    for pause in "QUIET_SECONDS", "POLL_SECONDS":
        monkeypatch.setattr(promote, pause, 0)
    with pytest.raises(MirrorError, match=refusal) if refusal else nullcontext():
        [topic] = asyncio.run(promote.prove(target, (), force=False, on_wait=lambda _: None))
        assert topic.mirror.report.copied_ends == [5]


def test_records_left_behind_are_known_by_their_code_or_by_the_sentence_in_an_old_report():
    add_problem(report := MirrorReport(), LEFT_BEHIND, "any wording")
    assert promote._would_lose(report)
    report.problems[:] = ["no leader"]  # an older mirror takes over, and does not clear the codes
    assert not promote._would_lose(report)
    report.problems.append(
        "a partition is promoted, so the source's later records cannot be copied "
        "(save what was written only here, then delete the topic here to copy it again)"
    )
    assert promote._would_lose(report)
