"""What the program says: the seed first and last, a story of a failure, and how few faults it takes."""

import multiprocessing
import re
from collections.abc import Iterator
from concurrent.futures.process import BrokenProcessPool
from itertools import islice

import pytest

from quorumlog.chaos.sim.__main__ import STORIES_MAX, main
from quorumlog.chaos.sim.cluster.failures import Verdict
from quorumlog.chaos.sim.cluster.swarm import Swarm
from quorumlog.chaos.sim.faults import schedule
from quorumlog.chaos.sim.seeds import Job, perform, perform_all
from quorumlog.chaos.sim.tally import ALWAYS, Outcome
from quorumlog.node.replica.multi_raft import MultiRaft
from quorumlog.node.replica.replica import Replica
from quorumlog.raft import Ready

pytestmark = pytest.mark.slow

ONE = ["--seed", "1", "--nodes", "3", "--seconds", "6"]


@pytest.fixture
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes that answer before they have synced."""
    after_write = MultiRaft._after_write

    def send_at_once(self: MultiRaft, replica: Replica, ready: Ready) -> None:
        for message in ready.messages_after_sync:
            self._send(replica.group_id, message)
        after_write(self, replica, ready)

    monkeypatch.setattr(MultiRaft, "_after_write", send_at_once)


@pytest.mark.sweep(quick=0)
def test_a_green_seed_is_told_in_few_lines(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seed", "1", "--nodes", "3", "--seconds", "1"]) == Verdict.GREEN
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == lines[-1] == "seed 1"
    assert lines[1].startswith("trace ")
    assert re.match(r"seeds 1, simulated hours 0\.0\d, operations ", lines[2])
    assert lines[2].endswith("violations 0")


def test_a_failure_is_a_story_with_the_command_that_replays_it(hasty: None, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(ONE) == Verdict.CORRECTNESS
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == lines[-1] == "seed 1"
    assert any(line.startswith("correctness: seed 1: group ") for line in lines)
    assert any(line.startswith("node 2: ") for line in lines), "who was how in the end"
    assert "again: python -m quorumlog.chaos.sim --seed 1 --nodes 3 --seconds 6" in lines
    assert len(lines) <= 66


def test_the_shortest_schedule_is_found(hasty: None, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*ONE, "--shrink"]) == Verdict.CORRECTNESS
    told = capsys.readouterr().out
    assert "0 of 4 faults are enough" in told, "this bug needs none"
    assert "--seconds 6 --only none" in told


@pytest.mark.sweep(quick=0)
def test_faults_may_be_left_out_by_number(capsys: pytest.CaptureFixture[str]) -> None:
    swarm = Swarm(1, 3, 6.0)
    drawn = schedule.draw(swarm.rng, swarm.seconds, swarm.kinds_share)
    assert [stroke.number for stroke in drawn] == [0, 1, 2, 3]
    assert main([*ONE, "--only", "1"]) == Verdict.GREEN
    faults = capsys.readouterr().out.split("faults: ")[1].split(";")[0].split(", ")
    names = {part.rsplit(" ", 1)[0] for part in faults if part}
    assert names - {*ALWAYS, "lying_plane"} <= {drawn[1].kind}


def test_failures_beyond_the_first_few_get_a_line_and_their_command(
    hasty: None, capsys: pytest.CaptureFixture[str]
) -> None:
    last = STORIES_MAX + 1
    main(["--first", "1", "--seeds", str(last), "--nodes", "3", "--seconds", "6", "--processes", "1", "--keep-going"])
    told = capsys.readouterr().out
    assert told.count("failed:\n") == STORIES_MAX
    assert f"seed {last} failed: Violation: " in told
    assert f"again: python -m quorumlog.chaos.sim --seed {last} " in told


@pytest.mark.sweep(quick=0)
def test_a_process_that_is_killed_ends_the_run_instead_of_being_waited_for() -> None:
    outcomes = perform_all([Job(1, 3, 1.0), Job(2, 3, 10_000.0), Job(3, 3, 10_000.0)])
    assert next(outcomes).seed == 1
    multiprocessing.active_children()[0].kill()
    with pytest.raises(BrokenProcessPool, match=r"while seeds \[2(, 3)?\] ran"):
        next(outcomes)
    assert not multiprocessing.active_children()


def test_a_run_that_stops_at_a_failure_claims_no_seed_that_was_only_begun(
    hasty: None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def second_is_faster(jobs: Iterator[Job], processes: int) -> Iterator[Outcome]:
        _, second, _ = islice(jobs, 3)
        yield perform(second)

    monkeypatch.setattr("quorumlog.chaos.sim.__main__.perform_all", second_is_faster)
    main(["--first", "1", "--seeds", "9", "--nodes", "3", "--seconds", "6"])
    last = capsys.readouterr().out.splitlines()[-1]
    assert last.startswith("seeds 1, simulated hours ")
    assert last.endswith("; seeds 1 to 3 without [1, 3] and the verdict is CORRECTNESS")
