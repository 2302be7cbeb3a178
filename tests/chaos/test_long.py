"""Many runs of chaos, one after the other: which, what is written down of them, and that none is done twice."""

import asyncio
import sys
from itertools import combinations, islice
from pathlib import Path

import pytest

from quorumlog.chaos import long
from quorumlog.chaos.faults.catalogue import FAULTS, without_workers
from quorumlog.chaos.long import Job, Outcome, jobs, main
from quorumlog.chaos.run.schedule import check_kinds
from quorumlog.chaos.workloads.catalogue import check_workloads

pytestmark = [pytest.mark.slow, pytest.mark.processes]

KINDS = without_workers()
PAIRS = len(KINDS) * (len(KINDS) - 1) // 2


def test_every_fault_comes_alone_and_then_every_pair() -> None:
    first = list(islice(jobs(), len(KINDS) + PAIRS))
    assert [job.faults for job in first[: len(KINDS)]] == [(kind,) for kind in KINDS]
    assert {job.faults for job in first[len(KINDS) :]} == set(combinations(sorted(KINDS), 2))
    assert first == list(islice(jobs(), len(first))), "drawn, and the same each time"


def test_after_all_pairs_everything_comes_again_with_other_seeds() -> None:
    every = list(islice(jobs(), 2 * (len(KINDS) + PAIRS)))
    assert len({job.seed for job in every}) == len(every)


def test_a_new_fault_changes_no_other_run(monkeypatch: pytest.MonkeyPatch) -> None:
    before = list(islice(jobs(), len(KINDS) + PAIRS))
    monkeypatch.setitem(FAULTS, "sneeze", next(iter(FAULTS.values())))
    after = [job for job in islice(jobs(), len(KINDS) + PAIRS + len(KINDS) + 1) if "sneeze" not in job.faults]
    assert after[: len(before)] == before


def test_a_run_is_a_command_of_the_program(tmp_path: Path) -> None:
    for job in islice(jobs(), 50):
        assert check_kinds(job.faults)
        assert check_workloads(job.workloads)
    assert Job(7, ("kill", "pause"), ("log", "many"), 5).words(tmp_path) == [
        *("chaos", "run", "--seconds", "120", "--seed", "7", "--nodes", "5"),
        *("--faults", "kill,pause", "--workloads", "log,many", "--directory", str(tmp_path)),
    ]


class Runs:
    """Runs that come to what is drawn up here, by what fault they have first."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
        self.done: list[str] = []
        self.verdicts = {"pause": "invalid"}
        self.words = ["--record", str(folder / "record"), "--keep", str(folder / "runs")]
        monkeypatch.setattr(long, "perform", self.perform)

    async def perform(self, job: Job, directory: Path) -> Outcome:
        await asyncio.to_thread(directory.mkdir, parents=True)
        self.done.append(job.faults[0])
        if job.faults[0] in self.verdicts:
            return Outcome(self.verdicts[job.faults[0]], ["bite pause"], 10, 20, {"pause": 1})
        return Outcome("passed", [], 1000, 2000, {job.faults[0]: 3})


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Runs:
    return Runs(monkeypatch, tmp_path)


def test_what_was_done_is_not_done_again_unless_it_was_invalid(runs: Runs, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*runs.words, "--runs", "2"]) == 0
    assert main([*runs.words, "--runs", "5", "--at-once", "2"]) == 4
    runs.verdicts.clear()
    assert main([*runs.words, "--runs", "5"]) == 0
    assert main([*runs.words, "--runs", "5"]) == 0
    assert sorted(runs.done) == sorted([*list(KINDS)[:5], "pause"])
    told = capsys.readouterr().out.splitlines()
    assert [line for line in told if "are left" in line] == [
        "2 of 2 runs are left on this code",
        "3 of 5 runs are left on this code",
        "1 of 5 runs are left on this code",
        "0 of 5 runs are left on this code",
    ]
    assert told[-1] == (
        "runs 5, passed 5, anomalies 0, bugs 0, invalid 0, acks 5000, "
        "faults: kill 3, kill_all 3, pause 3, restart_storm 3, rolling 3"
    )


def test_a_run_that_failed_is_made_again_on_the_next_commit(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    runs.verdicts = {"kill": "anomaly"}
    monkeypatch.setattr(long, "commit_of", lambda root: "before")
    assert main([*runs.words, "--runs", "1"]) == 3
    runs.verdicts.clear()
    assert main([*runs.words, "--runs", "1"]) == 3, "what it has found is found"
    monkeypatch.setattr(long, "commit_of", lambda root: "after")
    assert main([*runs.words, "--runs", "1"]) == 0
    assert runs.done == ["kill", "kill"]


def test_a_run_that_did_not_pass_keeps_its_folder_and_can_be_repeated(
    runs: Runs, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main([*runs.words, "--runs", "3"])
    (kept,) = (tmp_path / "runs").iterdir()
    told = capsys.readouterr().out
    assert f"pause: invalid, 10 acks\n  bite pause\n  it is in {kept}\n  again: quorumlog chaos run" in told


def test_a_run_during_which_the_code_changed_counts_for_nothing(
    runs: Runs, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    codes = iter("abc")
    monkeypatch.setattr(long, "code_hash", lambda root: next(codes))
    assert main([*runs.words, "--runs", "3"]) == 0
    assert runs.done == ["kill"]
    assert "the code was changed during this run" in capsys.readouterr().out


def test_a_run_without_a_verdict_is_not_made_again_until_it_passes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\necho 'quorumlog: the cluster is not ready after 60 s' >&2\nexit 1\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    outcome = asyncio.run(long.perform(Job(7, ("kill",), ("log",), 3), tmp_path / "run"))
    assert outcome == Outcome("bug", ["quorumlog: the cluster is not ready after 60 s"])
