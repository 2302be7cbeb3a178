"""Scheduling, timing, saving, merging and publishing the results of `make compare`. The figures here are made up."""

import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from itertools import groupby
from types import SimpleNamespace
from xml.etree import ElementTree as ET

import pytest

from dev.bench.compare import ROOT, rounds, zones
from dev.bench.compare.drivers import base, kafka, timing
from dev.bench.compare.job import HOST, Job
from dev.bench.compare.plan import CURRENT, FAULTS, WORKLOADS, Setup, choose
from dev.bench.compare.publish import publish
from dev.bench.compare.results import Results, Sample
from dev.bench.compare.runner import Runner, Settings
from dev.bench.compare.summary import summary
from dev.bench.compare.tables import report

pytestmark = pytest.mark.processes


@pytest.fixture
def results():
    rates = [("quorumlog", 1, 100), ("quorumlog", 2, 300), ("rabbitmq", 1, 400)]
    samples = [Sample(name, "clients", n, {"per_second": rate, "p99_ms": rate}, "a laptop") for name, n, rate in rates]
    return Results([*samples, Sample("nats", "clients", 1, {}, "a laptop")])


def test_the_tables_show_medians_ranges_and_failures(results):
    text = report(results)
    assert "records/s | 200 (100\N{EN DASH}300) | 400 | failed |" in text
    assert "p99 ms | 200 (100\N{EN DASH}300) | 400 | failed |" in text
    assert "**" not in text


def test_a_new_run_replaces_only_what_it_repeats(results, tmp_path):
    results.save(tmp_path / "results.json")
    merged = Results.load(tmp_path / "results.json")
    merged.add(Sample("quorumlog", "clients", 1, {"per_second": 1234, "p99_ms": 1}, "a server"))
    assert "records/s | 1,230 | 400 | failed |" in report(merged)
    assert "quorumlog clients on a server" in report(merged)
    for rate in 9999, 1166:
        merged.add(Sample("quorumlog", "clients", 2, {"per_second": rate, "p99_ms": 1}, "a server"))
    assert merged.spread("quorumlog", "clients", "per_second") == (1200, 1166, 1234)


def paired(workload="queue", **rates):
    return [
        Sample(system.replace("_", "-"), workload, n, {"per_second": rate} if rate else {}, "a laptop", f"round {n}")
        for system in rates
        for n, rate in enumerate(rates[system], 1)
    ]


def test_a_ratio_compares_only_measurements_of_the_same_round():
    results = Results(paired(quorumlog_amqp=[20, 300, 40, 7], rabbitmq=[10, 100, 10, None]))
    assert "with prefetch 1000, messages/s | 3 (2\N{EN DASH}4) |" in report(results)
    results.add(Sample("rabbitmq", "queue", 1, {"per_second": 10}, "a laptop", "another run"))
    assert results.ratios(("quorumlog-amqp", "queue"), ("rabbitmq", "queue"), "per_second") == []


def test_tls_is_shown_only_as_a_ratio_to_the_plain_run():
    results = Results(paired("plain-produce", quorumlog=[100, 400]) + paired("tls-produce", quorumlog=[50, 200]))
    assert [line for line in report(results).splitlines() if line.startswith("| TLS")] == [
        "| TLS: produce 100 B, records/s | 0.5 |"
    ]


@pytest.mark.parametrize(
    ("ours", "said"), [([11, 12], {"faster"}), ([8, 9], {"slower"}), ([9, 30], set()), ([30], set())]
)
def test_the_summary_names_a_winner_only_if_all_rounds_agree(ours, said):
    text = summary(Results(paired(quorumlog_amqp=ours, rabbitmq=[10, 10])))
    assert {"faster", "slower"} & set(text.split()) == said


def test_publishing_again_replaces_the_table_and_the_chart(results, tmp_path):
    (tmp_path / "docs/reference").mkdir(parents=True)
    for page in "README.md", "docs/reference/performance.md":
        shutil.copy(ROOT / page, tmp_path / page)
    publish(results, tmp_path)
    publish(results, tmp_path)
    assert (tmp_path / "docs/reference/performance.md").read_text().count(summary(results)) == 1
    assert (tmp_path / "README.md").read_text().count("docs/reference/comparison.svg") == 1
    assert Results.load(tmp_path / "docs/reference/comparison.json") == results
    bars = ET.parse(tmp_path / "docs/reference/comparison.svg").findall("{*}g/{*}rect")
    ours, theirs = (float(bar.get("width")) for bar in bars)
    assert theirs == 2 * ours


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(timing, "monotonic", lambda: clock.now)
    return clock


def send(trips, clock, seconds):
    sent_at, clock.now = clock.now, clock.now + seconds
    return trips.again(0, sent_at)


def test_measurements_leave_out_the_warm_up_and_keep_a_stall(clock):
    trips = timing.Trips(Job("trips", seconds=1, repeats=2, warm_up_seconds=5))
    assert [send(trips, clock, seconds) for seconds in (9, 5, 0.5, 0.5, 4)] == [True] * 4 + [False]
    assert [(one["per_second"], one["p99_ms"]) for one in trips.figures()] == [(2, 500), (0.25, 4000)]


def test_scattered_traffic_is_timed_at_a_fixed_rate_once_every_partition_is_used(clock):
    trips = timing.EndToEnd(Job("job", scattered=True, partitions=10, seconds=1))
    partitions, again = [], True
    while again:
        partitions.append(trips.partition)
        sent_at, again = clock.now, send(trips, clock, 0.01 if len(partitions) > 10 else 3)
        clock.now += trips.pause(sent_at)
    (figures,) = trips.figures()
    assert partitions[:20] == [*range(10)] * 2
    assert (figures["per_second"], figures["p99_ms"]) == pytest.approx((20, 10))


def test_one_slow_start_of_a_consumer_does_not_set_the_read_rate(monkeypatch):
    passes = [0.125, 0.5, 0.125]
    monkeypatch.setattr(base, "monotonic", lambda: -sum(passes))
    driver = SimpleNamespace(job=Job("singles", seconds=1), stored=lambda: 1000, consume=lambda _: passes.pop())
    assert [one["per_second"] for one in base._read(driver)] == [8000]


def test_a_failover_counts_the_longest_wait_after_its_one_fault(clock):
    faults = []
    trips = timing.Failover(Job("failover"), lambda: faults.append(clock.now))
    assert [send(trips, clock, seconds) for seconds in (9, 8, 0.25, 3)] == [True] * 3 + [False]
    assert (faults, trips.figures()) == ([17], [{"stall_ms": 3000}])


def test_the_java_tools_cpu_is_counted_without_its_start_and_warm_up(monkeypatch):
    used = {1: 0, 2: 0}
    monkeypatch.setattr(timing.procfs, "cpu_seconds", lambda pids: sum(map(used.get, pids)))

    def reports():
        for client in 50, 30, 1, 1, 2, 2:
            used.update({1: used[1] + 5, 2: used[2] + client})
            yield b"1000 records sent, 1000.0 records/sec (1 MB/sec), 1 ms avg latency, 2 ms max latency.\n"

    measurements = kafka._add_up(reports(), 1, 2, lambda: timing.CpuMeter([1], 2))
    assert [(one["client_cpu_us"], one["nodes_cpu_us"]) for one in measurements] == [(1000, 5000), (2000, 5000)]


def test_a_variant_brings_its_plain_workload_which_runs_on_another_cluster():
    cells = choose(["quorumlog"], ["latency", "zones-latency"], baseline=True)
    assert {cell: Setup.of(cell).in_zones for cell in cells} == {
        ("quorumlog", "latency"): False,
        ("quorumlog", "zones-latency"): True,
        ("quorumlog", "plain-latency"): False,
        ("quorumlog-baseline", "latency"): False,
    }
    assert len(set(map(Setup.of, cells))) == 4


@pytest.fixture
def machine(monkeypatch):
    """Runners on a virtual clock. A measurement takes `cost` seconds, and fails on the `broken` systems."""
    machine = SimpleNamespace(now=0.0, cost=3, broken=(), thawed=[], open=set())

    class Timed:
        def __init__(self, setup, *_, **__):
            self.setup = setup
            machine.open.add(self)

        @contextmanager
        def turn(self):
            machine.thawed.append(self.setup)
            yield
            machine.thawed.remove(self.setup)

        def measure(self, cell):
            assert machine.thawed == [Setup.of(cell)]
            assert cell[1] not in FAULTS or machine.open == {self}
            machine.now += machine.cost
            return [{} if cell[0] in machine.broken else {"per_second": 1}]

        def close(self):
            machine.open.remove(self)

    monkeypatch.setattr(rounds, "Runner", Timed)
    monkeypatch.setattr(rounds, "monotonic", lambda: machine.now)
    return machine


def test_clusters_take_turns_in_changing_order_and_a_broken_one_drops_out(machine):
    machine.broken = ["nats"]
    done = list(rounds.Rounds(choose(CURRENT, ["latency"]), None, 30).run())
    orders = [[one.cell[0] for one in same] for _, same in groupby(done, lambda one: one.round)]
    assert [len(set(order)) for order in orders] == [7] * 2 + [6] * 28
    assert len({Setup.of((order[0], "latency")) for order in orders}) > 1
    assert not machine.open


def test_a_run_fills_its_time_with_whole_groups(machine):
    cells = choose(CURRENT, None)
    done = list(rounds.Rounds(cells, None, None, 900).run())
    assert 850 < machine.now <= 900
    assert {one.cell for one in done} == set(cells)
    for name in WORKLOADS:
        assert len({sum(one.cell == cell for one in done) for cell in cells if cell[1] == name}) <= 1


def test_even_the_first_round_ends_when_it_is_far_too_late(machine):
    machine.cost = 90
    list(rounds.Rounds(choose(CURRENT, None), None, None, 1320).run())
    assert machine.now < 1800
    assert not machine.open


def test_a_cluster_that_cannot_start_gives_failed_measurements(tmp_path):
    cell = ("nats", "latency")
    runner = Runner(Setup.of(cell), ["nats"], Settings(tmp_path, tmp_path, 1, 1, 1))
    with runner.turn():
        assert runner.measure(cell) == [{}]
    assert list(tmp_path.iterdir()) == []


def test_each_delayed_port_leads_to_the_same_port_behind_the_proxy(monkeypatch):
    monkeypatch.setattr(zones, "PINGS", 1)
    with zones.delayed(2) as links:
        assert len(set(links.ports)) == 2
        for port in links.ports:
            with socket.create_server((zones.BEHIND, port)) as server, socket.create_connection((HOST, port)) as near:
                near.send(b"!")
                with server.accept()[0] as far:
                    assert far.recv(1) == b"!"


def test_a_peer_that_cannot_be_installed_is_skipped_by_name(tmp_path):
    command = [sys.executable, "-m", "dev.bench.compare", "--systems", "rabbitmq", "--seconds", "0.01"]
    command += ["--peers", tmp_path, "--data", tmp_path, "--out", tmp_path / "results.json"]
    printed = subprocess.check_output(command, cwd=ROOT, env={"PATH": str(tmp_path)}, text=True)
    assert "RabbitMQ was skipped: installing it needs micromamba" in printed
