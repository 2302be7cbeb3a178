"""What a run does when something in it does not go as it should."""

import argparse
import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from quorumlog.chaos import cli
from quorumlog.chaos.checkers.verdict import Finding
from quorumlog.chaos.cluster.clients import ClientFailed, ClientProgram
from quorumlog.chaos.cluster.preload import CompilerMissing
from quorumlog.chaos.faults.catalogue import FAULTS, possible_here
from quorumlog.chaos.judge import judge
from quorumlog.chaos.run import schedule
from quorumlog.chaos.run.runner import Orders, Run
from quorumlog.chaos.workloads.catalogue import WORKLOADS
from quorumlog.errors import InvalidRequest

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def orders(directory: Path, replay: Path | None = None) -> Orders:
    return Orders(directory, 3, 60.0, 1, ("kill",), ("log",), replay)


def test_a_folder_that_is_in_use_is_refused_before_anything_is_started(tmp_path: Path) -> None:
    (tmp_path / "run.json").write_text("{}")
    with pytest.raises(InvalidRequest, match=r"is not empty \(give a new folder with --directory\)"):
        asyncio.run(Run(orders(tmp_path), print).run())
    assert [path.name for path in tmp_path.iterdir()] == ["run.json"]


def test_a_file_is_no_folder_for_a_run(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(InvalidRequest, match=r"cannot use .*file.*give a new folder with --directory"):
        asyncio.run(Run(orders(tmp_path / "file"), print).run())


def test_a_replay_is_of_the_same_cluster_and_clients_unless_others_are_asked_for(tmp_path: Path) -> None:
    facts = {"nodes": 4, "seed": 7, "network": "namespaces", "workloads": ["log", "groups"]}
    (tmp_path / "run.json").write_text(json.dumps(facts))
    parser = argparse.ArgumentParser()
    cli.chaos(parser)
    words = ["run", "--directory", str(tmp_path / "again"), "--schedule", str(tmp_path / "schedule.json")]
    same = cli.orders_of(parser.parse_args(words))
    assert (same.nodes, same.seed, same.network, same.workloads) == (4, 7, "namespaces", ("log", "groups"))
    other = cli.orders_of(parser.parse_args([*words, "--seed", "0", "--workloads", "many,many"]))
    assert other == replace(same, seed=0, workloads=("many",))


def test_without_a_compiler_a_fault_that_needs_one_is_refused_before_anything_is_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    run = Run(replace(orders(tmp_path / "run"), faults=("power_cut",)), print)
    with pytest.raises(CompilerMissing, match="there is no C compiler") as refused:
        asyncio.run(run.run())
    assert "apt install gcc" in refused.value.hint
    assert list((tmp_path / "run").iterdir()) == []


def test_without_a_compiler_all_faults_are_those_that_need_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert possible_here() == tuple(FAULTS)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert set(FAULTS) - set(possible_here()) == {
        *("slow_sync", "slow_disk", "sync_error", "write_error", "read_error", "disk_full", "clock"),
        *("power_cut", "power_cut_all"),
    }


def test_a_seed_draws_the_same_run(tmp_path: Path) -> None:
    assert Run(orders(tmp_path), print).plan == Run(orders(tmp_path), print).plan


def test_a_schedule_that_was_saved_is_taken_as_it_is(tmp_path: Path) -> None:
    entry = {"at_seconds": 4.0, "fault": "pause", "parameters": {"node": 1}, "seconds": 2.0}
    path = tmp_path / "schedule.json"
    path.write_text(json.dumps([entry]))
    (planned,) = Run(orders(tmp_path / "run", path), print).plan
    assert (planned.fault, planned.at_seconds, planned.seconds) == ("pause", 4.0, 2.0)


def test_a_client_that_ends_by_itself_is_named_with_its_last_words(tmp_path: Path) -> None:
    async def until_seen() -> None:
        client = ClientProgram("log", tmp_path / "log.log", "quorumlog.chaos.no_such_workload")
        client.start()
        try:
            while True:
                client.check()
                await asyncio.sleep(0.01)
        finally:
            client.end()

    with pytest.raises(ClientFailed, match=r"the workload log ended with exit code 1: .*no_such_workload"):
        asyncio.run(until_seen())


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("without_matplotlib")
def test_a_run_whose_client_gives_up_is_judged_and_shows_a_bug(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(WORKLOADS, "log", replace(WORKLOADS["log"], module="quorumlog.chaos.no_such_workload"))
    asyncio.run(Run(replace(orders(tmp_path / "run"), nodes=1), print).run())
    verdict = judge(tmp_path / "run")
    assert verdict.finding is Finding.BUG
    (gate,) = (gate for gate in verdict.gates if gate.shows_bug and not gate.open)
    assert "the workload log ended with exit code 1" in gate.explanation


@pytest.mark.parametrize("nodes", [1, 3])
def test_around_a_command_the_default_faults_spare_a_majority_and_can_be_repeated(tmp_path: Path, nodes: int) -> None:
    parser = argparse.ArgumentParser()
    cli.chaos(parser)

    def plan(*options: str) -> list[schedule.Planned]:
        words = ["run", "--directory", str(tmp_path), "--nodes", str(nodes), *options, "--", "true"]
        return Run(cli.orders_of(parser.parse_args(words)), print).plan

    for seed in map(str, range(10)):
        drawn = plan("--seed", seed)
        assert all(len(episode) == 1 for episode in schedule.episodes(drawn))
        assert all(FAULTS[one.fault].spares_disks and (nodes > 1 or not FAULTS[one.fault].cuts_off) for one in drawn)
        schedule.save(drawn, tmp_path / "schedule.json")
        assert drawn == plan("--seed", seed) == plan("--schedule", str(tmp_path / "schedule.json"))


def test_beside_a_command_the_workloads_leave_common_topic_names_free(tmp_path: Path) -> None:
    def topics(*command: str) -> set[str]:
        orders = Orders(tmp_path, 3, 60, 0, ("kill",), ("log", "groups", "kafka"), command=command)
        return {workload.topic for workload in Run(orders, print)._workloads}

    assert topics() == {"orders", "tasks", "events"}
    assert not topics("true") & topics()
