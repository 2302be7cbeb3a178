"""What many runs add up to, and when that means nothing."""

from pathlib import Path

import pytest

from quorumlog.chaos.sim.__main__ import main
from quorumlog.chaos.sim.cluster.failures import Verdict
from quorumlog.chaos.sim.faults.catalogue import KINDS
from quorumlog.chaos.sim.tally import ALWAYS, ENOUGH_SEEDS, MUST_HAPPEN, Outcome, Tally

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def outcome(
    seed: int = 1, verdict: Verdict = Verdict.GREEN, acked: int = 1000, counts: dict[str, int] | None = None
) -> Outcome:
    """An outcome of a hundred simulated seconds."""
    return Outcome(seed, verdict, "0" * 32, 100.0, 1.0, acked, counts or {})


def everything() -> dict[str, int]:
    """Each fault once, and enough operations."""
    busy = {"seconds_under_faults": 50, "operations_under_faults": 5000}
    return dict.fromkeys([*(f"fault {name}" for name in KINDS), *ALWAYS, *MUST_HAPPEN], 1) | busy


def test_the_gravest_failure_is_the_verdict() -> None:
    tally, verdicts = Tally(), [Verdict.LIVENESS, Verdict.CRASH, Verdict.CORRECTNESS]
    seen = []
    for verdict in verdicts:
        tally.add(outcome(verdict=verdict))
        seen.append(tally.verdict)
    assert seen == verdicts
    assert tally.violations == 3
    assert tally.last_line().endswith("violations 3")


def test_too_few_acknowledgements_are_not_green() -> None:
    tally = Tally()
    tally.add(outcome(acked=5))
    assert tally.verdict is Verdict.INVALID
    assert "INVALID, for lack of acks (5 in 100 s)" in tally.last_line()


def test_a_kind_of_fault_that_never_struck_in_many_seeds_is_not_green() -> None:
    tally, whole = Tally(), Tally()
    lacking = everything()
    del lacking["fault wiped"]
    for seed in range(ENOUGH_SEEDS):
        tally.add(outcome(seed, counts=lacking))
        whole.add(outcome(seed, counts=everything()))
    assert tally.missing == ["fault wiped"]
    assert tally.verdict is Verdict.INVALID
    assert whole.verdict is Verdict.GREEN


@pytest.mark.parametrize(
    ("counts", "missing"),
    [({"operations_under_faults": 2499}, ["operations"]), ({"seconds_under_faults": 100}, ["strokes"])],
)
def test_seeds_that_are_too_calm_are_not_green(counts: dict[str, int], missing: list[str]) -> None:
    tally = Tally()
    for seed in range(ENOUGH_SEEDS):
        tally.add(outcome(seed, counts=everything() | counts))
    assert tally.missing == missing


def long_run(tmp_path: Path, seeds: int) -> int:
    return main(["--seeds", str(seeds), "--first", "50", "--processes", "1", "--record", str(tmp_path / "record")])


@pytest.mark.sweep(quick=0)
def test_a_long_run_goes_on_where_it_was_broken_off(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.chaos.sim.__main__.SECONDS", 3.0)
    assert long_run(tmp_path, 3) == Verdict.GREEN
    assert "seeds 3, " in capsys.readouterr().out
    long_run(tmp_path, 3)
    told = capsys.readouterr().out
    assert "seeds 50 to 52, 3 are green already" in told
    assert "green on this code so far: seeds 3" in told


def test_a_long_run_is_judged_as_a_whole_however_small_its_pieces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lacking = everything() | {"fault wiped": 0}
    monkeypatch.setattr("quorumlog.chaos.sim.seeds.perform", lambda job: outcome(job.seed, counts=lacking))
    assert long_run(tmp_path, ENOUGH_SEEDS // 2) == Verdict.GREEN
    assert long_run(tmp_path, ENOUGH_SEEDS) == Verdict.INVALID
    assert long_run(tmp_path, ENOUGH_SEEDS) == Verdict.INVALID
    lacking["fault wiped"] = 1
    assert long_run(tmp_path, ENOUGH_SEEDS + 1) == Verdict.GREEN


@pytest.mark.parametrize("option", ["--seconds", "--nodes"])
def test_seeds_that_are_cut_down_are_not_recorded(
    option: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main([option, "1", "--record", str(tmp_path / "record")])
    assert "whole seeds only" in capsys.readouterr().err
