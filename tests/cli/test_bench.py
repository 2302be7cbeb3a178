"""The arithmetic of the benchmark."""

import asyncio
import itertools
import json
from dataclasses import replace
from typing import Any

import pytest

import quorumlog
from quorumlog.cli.bench.healing import Healed
from quorumlog.cli.bench.measure import (
    Figures,
    Result,
    Settings,
    cycle_lists,
    payload_lists,
    percentile,
    syncs_per_second,
)
from quorumlog.cli.bench.produce import produce
from quorumlog.cli.bench.stalls import Ack, Failovers, compare, longest_gaps, stall
from quorumlog.cli.bench.watching import Wholeness, leader_if_whole
from quorumlog.cli.output import Progress
from quorumlog.descriptions import (
    ClusterStatus,
    NodeStatus,
    PeerDescription,
    ReplicaDescription,
    StorageDescription,
)
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from tests.harness.fake_cluster import FakeCluster

SETTINGS = Settings(
    workload="produce",
    seconds=10.0,
    partitions=12,
    replicas=3,
    size_bytes=100,
    api="send_many",
    buffer_memory_bytes=8 << 20,
    seed=7,
    own_nodes=3,
)


def node(node_id: int, syncs: int, uptime: float) -> NodeStatus:
    storage = StorageDescription(0, 0, syncs, 0, uptime)
    return NodeStatus(node_id, f"host-{node_id}:7070", "", "", "member", storage=storage)


@pytest.mark.parametrize(("share", "value"), [(0.0, 1), (0.5, 50), (0.501, 51), (0.99, 99), (0.991, 100), (1.0, 100)])
def test_a_percentile_is_a_value_that_was_measured(share: float, value: int) -> None:
    assert percentile(list(range(1, 101)), share) == value


def test_syncs_are_counted_over_uptime_per_node() -> None:
    before = [node(1, 100, 10.0), node(2, 50, 10.0)]
    after = [node(1, 300, 20.0), node(2, 50, 14.0)]
    assert syncs_per_second(before, after) == {1: 20.0, 2: 0.0}


def test_nodes_that_were_away_or_restarted_have_no_rate() -> None:
    away = NodeStatus(2, "host-2:7070", "", "", "unreachable", error="no answer")
    assert syncs_per_second([node(1, 100, 10.0), away], [node(1, 5, 1.0), node(2, 9, 9.0)]) == {}


def test_payloads_are_random_of_the_right_size_and_the_same_for_a_seed() -> None:
    lists = payload_lists(SETTINGS)
    values = [value for values in lists for value in values]
    assert {len(value) for value in values} == {100}
    assert len(set(values)) == len(values) == 100_000
    assert lists == payload_lists(SETTINGS)


@pytest.mark.slow
def test_lists_fit_into_the_buffer_several_times() -> None:
    small = replace(SETTINGS, size_bytes=100_000, buffer_memory_bytes=1 << 20)
    lists = payload_lists(small)
    assert max(len(values) for values in lists) == 2
    assert sum(len(value) for values in lists for value in values) <= 64 << 20


def test_lists_come_round_again() -> None:
    assert list(itertools.islice(cycle_lists([[b"a"], [b"b"]]), 3)) == [[b"a"], [b"b"], [b"a"]]


def test_the_result_is_one_object_with_what_scripts_read() -> None:
    figures = Figures(1_600_000, 10.0, [0.001] * 98 + [0.002, 0.004], {"records_per_call": 10_000})
    result = Result(SETTINGS, figures, {1: 20.04, 2: 21.0}, {"durability": "durable"}).as_json()
    read = json.loads(json.dumps(result))
    assert read["records_per_second"] == 160_000.0
    assert (read["latency_p50_ms"], read["latency_p99_ms"], read["latency_max_ms"]) == (1.0, 2.0, 4.0)
    assert read["syncs_per_second"] == {"1": 20.0, "2": 21.0}
    assert read["settings"]["partitions"] == 12
    assert read["settings"]["durability"] == "durable"
    assert read["settings"]["records_per_call"] == 10_000


def test_a_workload_without_latencies_says_null() -> None:
    result = Result(SETTINGS, Figures(10, 1.0, (), {}), {}, {}).as_json()
    assert result["latency_p50_ms"] is None
    assert result["latency_p99_ms"] is None


def test_a_stall_is_the_longest_time_without_an_acknowledgement() -> None:
    under_way = [Ack(0.99, 1.0, 0), Ack(1.001, 1.5, 1), Ack(1.505, 1.51, 2)]
    assert stall(under_way) == 0.5
    answered_by_the_dying_leader = [Ack(0.99, 1.0, 0), Ack(1.001, 1.01, 1), Ack(1.02, 1.71, 2)]
    assert stall(answered_by_the_dying_leader) == pytest.approx(0.7)


def test_what_was_acknowledged_is_looked_up_where_it_was_said_to_be() -> None:
    acks = [Ack(0.0, 0.1, offset) for offset in (0, 1, 3)]
    assert compare(acks, {0: 0, 1: 1, 2: 7, 3: 2}) == (0, 0)
    assert compare(acks, {0: 0, 1: 1, 2: 2}) == (1, 0), "it stands elsewhere"
    assert compare(acks, {0: 0, 1: 1, 2: 1, 3: 2}) == (0, 1)


def test_the_figures_of_failovers_have_the_keys_that_scripts_read() -> None:
    stalls = [0.1] * 98 + [0.7, 1.2]
    read = json.loads(json.dumps(Failovers(stalls, 400.0, 9000, 0, 0, {"fault": "kill"}).as_json()))
    assert read["kills"] == 100
    assert (read["stall_p50_ms"], read["stall_p99_ms"], read["stall_max_ms"]) == (100.0, 700.0, 1200.0)
    assert (read["acknowledged"], read["lost"], read["duplicated"]) == (9000, 0, 0)
    assert read["settings"]["fault"] == "kill"


def test_the_figures_of_healing_have_the_keys_that_scripts_read() -> None:
    settings = Settings("healing", 10.0, 12, 3, 1000, None, 8 << 20, 7, 3)
    read = json.loads(json.dumps(Healed("wipe", 500_000_000, 10.0, 30.0, settings).as_json()))
    assert (read["harm"], read["megabytes"], read["seconds"]) == ("wipe", 500.0, 10.0)
    assert read["watched_seconds"] == 30.0
    assert (read["seconds_per_gigabyte"], read["megabytes_per_second"]) == (20.0, 50.0)
    assert read["settings"]["seed"] == 7


def replica(*, leads: bool = False, **differing: Any) -> ReplicaDescription:
    whole = ReplicaDescription(
        group_id=7,
        topic="t",
        partition=0,
        role="leader" if leads else "follower",
        leader_epoch=3,
        leader=2,
        commit_index=9,
        last_index=9,
        first_index=1,
        log_start_offset=0,
        high_watermark=5,
        log_end_offset=5,
        size_bytes=500,
        peers=tuple(PeerDescription(peer, 9, "replicate", True) for peer in (1, 3)) if leads else (),
        counting=True,
    )
    return replace(whole, **differing)


def status(*replicas: ReplicaDescription, state: str = "member") -> ClusterStatus:
    nodes = [
        NodeStatus(number, f"host-{number}:7070", "", "", state, replicas=(one,))
        for number, one in enumerate(replicas, 1)
    ]
    return ClusterStatus(b"", 1, tuple(nodes))


def test_the_next_leader_is_known_once_the_cluster_is_whole() -> None:
    assert leader_if_whole(status(replica(), replica(leads=True), replica()), "t", 0, 3) == 2


@pytest.mark.parametrize(
    "seen",
    [
        status(replica(), replica(leads=True)),
        status(replica(), replica(leads=True), replica(), state="unreachable"),
        status(replica(), replica(leads=True), replica(leader=None)),
        status(replica(), replica(leads=True), replica(counting=False)),
        status(replica(), replica(leads=True), replica(damaged_entries=1)),
        status(replica(), replica(leads=True, peers=(PeerDescription(1, 8, "replicate", True),)), replica()),
        status(replica(), replica(leads=True, peers=(PeerDescription(1, 9, "probe", False),)), replica()),
        status(replica(), replica(), replica()),
    ],
    ids=["node missing", "node away", "no leader known", "repair", "damage", "behind", "not connected", "nobody leads"],
)
def test_nobody_is_killed_before_that(seen: ClusterStatus) -> None:
    assert leader_if_whole(seen, "t", 0, 3) is None


def test_a_node_is_whole_since_its_last_damage_was_mended_and_that_is_certain_once_it_has_read_everything() -> None:
    whole = Wholeness("t", 1)

    def look(now: float, *, damaged: int = 0, repaired: int = 0, ago: float | None = None) -> tuple[float | None, bool]:
        seen = status(replica(leads=True, damaged_entries=damaged))
        disk = StorageDescription(0, 0, 0, 0, now, scrubbed_seconds_ago=ago, entries_mended=repaired)
        whole.look(replace(seen, nodes=(replace(seen.nodes[0], storage=disk),)), now)
        return whole.since, whole.read_through

    assert look(1.0) == (1.0, False)
    assert look(1.5, ago=9.0) == (1.0, False), "a pass from before the start"
    assert look(2.0, damaged=1) == (None, False)
    assert look(3.0, repaired=1) == (3.0, False)
    assert look(4.0, repaired=2) == (4.0, False), "one was found and repaired between two looks"
    assert look(5.0, repaired=2, ago=0.1) == (4.0, True)


@pytest.mark.parametrize("api", ["send_many", "send"])
def test_records_that_are_not_delivered_end_a_measurement_with_their_error(fake: FakeCluster, api: str) -> None:
    fake.create("orders", 1)
    fake.refuse = lambda part: make_error(pb.INVALID_REQUEST, "no") if part.batch.base_sequence else None

    async def measure() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            await produce(client, "orders", replace(SETTINGS, api=api, seconds=0.1), Progress())

    with pytest.raises(quorumlog.DeliveryFailed):
        asyncio.run(measure())


def test_a_restart_is_charged_with_the_longest_gap_of_any_partition_that_ends_before_the_next() -> None:
    assert longest_gaps([[0, 9, 11, 14, 19, 21], [9, 12, 15, 22]], beginnings=[10, 20]) == [5, 7]
