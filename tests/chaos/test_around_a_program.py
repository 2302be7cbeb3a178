"""The faults around a user's program: how they are drawn and aimed, which ones count, and what output is kept."""

import json
import random
import struct
from itertools import pairwise
from types import SimpleNamespace

import pytest
from pika import frame, spec

from quorumlog.chaos.cluster.acks import is_ack
from quorumlog.chaos.cluster.observer import ANY_TOPIC
from quorumlog.chaos.faults.catalogue import FAULTS
from quorumlog.chaos.faults.fault import Layout
from quorumlog.chaos.history import excerpt
from quorumlog.chaos.run import contact, schedule
from quorumlog.chaos.run.program_schedule import draw_named, draw_rounds
from quorumlog.testing.proxy import CLIENTS, Direction, Proxy
from quorumlog.util.clock import monotonic

LAYOUT = Layout(nodes=3, replicas=3, victims=(1,), topic=ANY_TOPIC, partitions=schedule.ANY_PARTITIONS, workloads=())
SEEDS = range(30)
LEADERS = frozenset({3})
"""The nodes that lead the program's partitions."""


def around(node):
    """The ways between a node and the other two. A way is one direction of a link: [from, to]."""
    return [[one, two] for one in (1, 2, 3) for two in (1, 2, 3) if one != two and node in (one, two)]


def long_cuts(plan):
    """The faults that lose all replies for so long that a client's ordinary timeouts pass."""
    return [one for one in plan if one.fault == "lost_replies" and one.parameters["cut_seconds"] >= 16]


@pytest.mark.parametrize("has_workers", [False, True])
def test_each_minute_has_every_default_fault_and_one_long_cut_on_all_nodes(has_workers):
    kinds = schedule.default_faults("proxy", nodes=3, has_workers=has_workers)
    for seed in SEEDS:
        plan = draw_rounds(random.Random(seed), LAYOUT, kinds, seconds=60)
        assert {one.fault for one in plan} == set(kinds)
        (cut,) = long_cuts(plan)
        assert cut.parameters["ways"] == [[1, CLIENTS], [2, CLIENTS], [3, CLIENTS]]
        assert cut.parameters["cut_seconds"] == cut.seconds <= 40
        assert all(one.end_seconds < cut.at_seconds for one in plan if one.fault == "worker_kill")
        assert len(long_cuts(draw_rounds(random.Random(seed), LAYOUT, kinds, seconds=180))) == 3


@pytest.mark.parametrize("seconds", [schedule.SECONDS_MIN, 8, 12, 20, 45, 110, 600])
@pytest.mark.parametrize("has_workers", [False, True])
@pytest.mark.parametrize("network", ["proxy", "namespaces"])
def test_default_faults_of_nodes_never_overlap_and_stay_within_the_run(network, has_workers, seconds):
    kinds = schedule.default_faults(network, nodes=3, has_workers=has_workers)
    for seed in SEEDS:
        plan = draw_rounds(random.Random(seed), LAYOUT, kinds, seconds)
        assert plan
        # A plan's times are rounded, hence the 0.01.
        assert all(one.fault in kinds and 0 < one.seconds <= seconds + 0.01 - one.at_seconds for one in plan)
        of_nodes = [one for one in plan if not FAULTS[one.fault].needs_worker]
        assert all(one.end_seconds <= two.at_seconds for one, two in pairwise(of_nodes))


def test_named_faults_get_a_long_cut_too_and_a_wipe_keeps_its_node():
    for seed in SEEDS:
        assert long_cuts(draw_named(random.Random(seed), LAYOUT, ["lost_replies"], seconds=60))
        plan = draw_named(random.Random(seed), LAYOUT, ["wipe", "kill"], seconds=60)
        assert all(one.aimed == (one.fault == "kill") for one in plan)


def test_a_schedule_of_an_earlier_release_is_not_aimed_and_a_wipe_cannot_be(tmp_path):
    path = tmp_path / "schedule.json"
    entry = {"at_seconds": 4.0, "fault": "wipe", "parameters": {"node": 1, "seed": 1}, "seconds": 2.0}
    path.write_text(json.dumps([entry]))
    plan = schedule.load(path, nodes=3)
    assert not plan[0].aimed
    schedule.save(plan, path)
    assert json.loads(path.read_text()) == [entry]
    path.write_text(json.dumps([entry | {"aimed": True}]))
    with pytest.raises(schedule.ScheduleInvalid, match="aimed"):
        schedule.load(path, nodes=3)


@pytest.fixture
def talks_to_node_2():
    """The contact of a program that has a connection to node 2, and whose partition node 3 leads."""
    proxy = Proxy(lambda own, remote: None, random.Random(1))
    scene = SimpleNamespace(network=proxy, rng=random.Random(1), clients={}, workers=[])
    program = contact.Contact(scene, leaders=lambda: LEADERS)
    note_traffic = proxy.tap_client(node=2, own_port=0, remote_port=0)
    note_traffic(Direction.REQUEST, b"hello")
    return program


def test_a_fault_moves_to_the_node_that_the_program_uses(talks_to_node_2):
    aim = talks_to_node_2.aim
    assert aim({"node": 1}) == {"node": 2}
    assert sorted(aim({"ways": around(1)})["ways"]) == around(2)
    assert aim({"ways": [[3, CLIENTS]]}) == {"ways": [[2, CLIENTS]]}
    # These name no single node.
    for unchanged in {"leader_of": [ANY_TOPIC, 5]}, {"ways": [[node, CLIENTS] for node in (1, 2, 3)]}:
        assert aim(unchanged) == unchanged


@pytest.mark.parametrize(
    ("kind", "parameters", "targets", "expected"),
    [
        ("kill", {}, ["node 1"], False),  # the program does not use it
        ("kill", {}, ["node 2"], True),  # its connection
        ("kill", {}, ["node 3"], True),  # its leader
        ("isolate", {"ways": around(1)}, [], False),
        ("isolate", {"ways": around(3)}, [], True),
        ("lost_replies", {"ways": [[2, CLIENTS]]}, [], True),
        ("lost_replies", {"ways": [[3, CLIENTS]]}, [], False),  # it has no connection to its leader
        ("client_kill", {}, ["client log"], False),  # one of the run's own test clients
    ],
)
def test_a_fault_meets_the_program_on_its_connections_and_leaders(talks_to_node_2, kind, parameters, targets, expected):
    no_scene = None
    fault = FAULTS[kind](no_scene, parameters)
    fault.targets = targets
    assert not talks_to_node_2.was_met(fault, began=0.0, leading=LEADERS), "it has had no effect"
    fault.effect = {"seen": True}
    assert talks_to_node_2.was_met(fault, began=0.0, leading=LEADERS) == expected
    in_a_minute = monotonic() + 60
    assert not talks_to_node_2.was_met(fault, began=in_a_minute, leading=LEADERS), "the program has long been silent"


def test_acks_and_commits_are_told_from_other_requests_and_from_any_fragment():
    def kafka(api_key):
        return struct.pack(">ihhi", 60, api_key, 8, 1)  # size, API key, version, correlation id

    acks = [
        kafka(api_key=8),  # OffsetCommit
        kafka(api_key=79),  # ShareAcknowledge
        frame.Method(1, spec.Basic.Ack(7)).marshal(),
        b"\x40\x02\x00\x07",  # MQTT's PUBACK
    ]
    others = [
        kafka(api_key=1),  # Fetch
        frame.Method(1, spec.Basic.Publish()).marshal(),
        b"\xc0\x00",  # MQTT's PINGREQ
        b"PRI * HTTP/2.0\r\n",  # how gRPC begins
    ]
    assert all(map(is_ack, acks))
    assert not any(is_ack(other[:length]) for other in others for length in range(len(other) + 1))


def test_of_a_flood_the_first_last_and_unusual_lines_stay_and_the_rest_is_counted():
    lines = excerpt.Excerpt("command", "stdout", seconds=60)
    kept = []
    for second in range(100):
        kept += lines.add(second, [b"job %d done" % (1000 * second + number) for number in range(1000)])
        if second == 30:
            kept += lines.add(second, [b"lost \xff" + b"x" * 5000])
    kept += lines.finish()
    assert len(kept) <= 3200  # the sum of the four allowances in excerpt.py
    assert len(kept) + sum(line.skipped for line in kept) == 100_001
    assert (kept[0].text, kept[-1].text) == ("job 0 done", "job 99999 done")
    assert {line.at // 10**9 for line in kept} >= set(range(60))  # a line from each second of the expected run
    (unusual,) = (line for line in kept if line.text.startswith("lost"))
    assert len(unusual.text) == excerpt.LINE_BYTES_MAX + 1  # with an ellipsis
