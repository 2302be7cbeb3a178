"""What `quorumlog top` makes of samples, and how it fits them into a terminal."""

import math
from collections.abc import Sequence

import pytest

from quorumlog.cli.top.screen import lines_of
from quorumlog.errors import ConnectionFailed
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.examine import Examination
from quorumlog.tools.diagnosis.findings import diagnoses_of
from quorumlog.tools.diagnosis.sample import Sample, sample_of
from quorumlog.tools.diagnosis.traffic import Traffic
from quorumlog.tools.diagnosis.view import View, view_of

NODES = (1, 2, 3)


def replica(
    end: int, *, epoch: int = 1, matches: dict[int, int] | None = None, group_id: int = 20, topic: str = "orders"
) -> pb.ReplicaStatus:
    """One record an entry; with `matches`, of its followers, it leads."""
    return pb.ReplicaStatus(
        group_id=group_id,
        topic=topic,
        role="follower" if matches is None else "leader",
        leader_epoch=epoch,
        commit_index=end,
        high_watermark=end,
        counting=True,
        voters=NODES,
        wanted=NODES,
        peers=[pb.PeerProgress(node_id=one, match_index=match, alive=True) for one, match in (matches or {}).items()],
    )


def answer(node_id: int, *replicas: pb.ReplicaStatus, uptime: float = 1.0, records: int = 0) -> pb.StatusResponse:
    return pb.StatusResponse(
        node_id=node_id,
        cluster_id=b"c",
        state="member",
        nodes=[pb.NodeInfo(node_id=one, address=f"host-{one}:7070") for one in NODES],
        replicas=replicas,
        storage=pb.StorageStatus(uptime_seconds=uptime),
        produced=pb.ProducedStatus(records=records, size_bytes=100 * records),
    )


def sample(at: float, *answers: pb.StatusResponse, down: Sequence[int] = ()) -> Sample:
    found = Examination(answers={f"host-{one.node_id}:7070": one for one in answers})
    for address in (f"host-{one}:7070" for one in down):
        found.failures[address] = ConnectionFailed("refused", hint="start it", address=address, stage="tcp")
    return sample_of(found, at)


def view(earlier: Sample, later: Sample) -> View:
    return view_of(earlier, later, diagnoses_of(earlier, later))


def text(seen: View, width: int = 200, height: int = 50) -> list[str]:
    return [line.plain for line in lines_of(seen, width, height)]


def test_one_sample_has_no_rates_rather_than_rates_of_zero() -> None:
    only = sample(0.0, answer(1, replica(10, matches={2: 9, 3: 9}), records=10))
    seen = view(only, only)
    assert (seen.traffic, seen.topics[0].records_per_second, seen.topics[0].under_replicated) == (None, None, 0)


def test_a_node_that_has_started_again_is_counted_from_its_start() -> None:
    earlier = sample(0.0, answer(1, uptime=500.0, records=9000), answer(2, uptime=500.0, records=100))
    later = sample(4.0, answer(1, uptime=2.0, records=20), answer(2, uptime=504.0, records=120))
    assert view(earlier, later).traffic == Traffic(10.0 + 5.0, 1500.0, {})


def test_latencies_are_the_bounds_that_so_many_batches_have_kept() -> None:
    traffic = Traffic(0.0, 0.0, {0.001: 0, 0.005: 50, 0.1: 49, math.inf: 1})
    assert [traffic.latency_seconds(share) for share in (0.5, 0.99, 1.0)] == [0.005, 0.1, math.inf]
    assert Traffic(0.0, 0.0, {0.001: 0}).latency_seconds(0.5) is None


def test_the_rate_of_a_topic_goes_on_under_a_new_leader_although_the_former_still_claims_it() -> None:
    former = replica(100, matches={2: 100, 3: 100})
    earlier = sample(0.0, answer(1, former), answer(2, replica(90)))
    seen = view(earlier, sample(2.0, answer(1, former), answer(2, replica(140, epoch=2, matches={1: 100, 3: 140}))))
    assert seen.topics[0].records_per_second == 20.0
    assert [row.leads for row in seen.nodes] == [0, 1]


def test_what_a_node_has_read_in_after_its_start_is_no_throughput() -> None:
    earlier = sample(0.0, answer(1, replica(0)))
    later = sample(2.0, answer(1, replica(1_000_000, matches={2: 1_000_000, 3: 1_000_000})))
    assert view(earlier, later).topics[0].records_per_second is None


@pytest.mark.parametrize(("match", "under_replicated"), [(100, 0), (99, 1)])
def test_a_follower_is_in_step_while_it_has_what_was_committed_a_sample_ago(match: int, under_replicated: int) -> None:
    earlier = sample(0.0, answer(1, replica(100, matches={2: 100, 3: 90})))
    later = sample(2.0, answer(1, replica(200, matches={2: 200, 3: match})))
    assert view(earlier, later).topics[0].under_replicated == under_replicated


def test_without_any_answer_there_is_the_verdict_and_its_fix() -> None:
    nothing = sample(0.0, down=NODES)
    assert text(view(nothing, nothing))[:2] == [
        " PROBLEM +2  host-1:7070: refused",
        "fix (quorumlog doctor says more): start it",
    ]


def test_a_node_that_waits_is_no_healthy_cluster() -> None:
    finding = pb.Finding(severity=pb.INFO, subject="node 1", message="it waits", fix="found a cluster")
    waiting = sample(0.0, pb.StatusResponse(node_id=1, state="waiting", findings=[finding]))
    assert text(view(waiting, waiting))[0] == " INFO  node 1: it waits"


def crowded() -> View:
    sound = [replica(5, matches={2: 5, 3: 5}, group_id=number, topic=f"topic-{number}") for number in range(100)]
    only = sample(0.0, answer(1, *sound, replica(5, group_id=100, topic="unled")), down=[2])
    return view(only, only)


def test_of_more_topics_than_fit_those_in_trouble_are_shown_and_the_rest_is_counted() -> None:
    lines = text(crowded(), height=16)
    topics = [line.split()[0] for line in lines if line.startswith(("unled", "topic-"))]
    assert topics[:2] == ["unled", "topic-0"]
    assert lines[-1].startswith(f"and {101 - len(topics)} more")


@pytest.mark.parametrize(("width", "height"), [(80, 24), (40, 12), (10, 3), (1, 1)])
def test_a_frame_fits_any_terminal(width: int, height: int) -> None:
    lines = text(crowded(), width, height)
    assert 0 < len(lines) <= height
    assert max(map(len, lines)) <= width


def test_a_narrow_terminal_loses_whole_columns_and_no_digits() -> None:
    assert ["NODE", "STATE", "LEADS", "RECORDS/S"] in [line.split() for line in text(crowded(), width=40)]
