"""The judge: no false alarm over legal histories, its gates, its command."""

import copy
import json
import os
from collections import Counter
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from quorumlog.chaos.checkers.all import CHECKERS
from quorumlog.chaos.checkers.evidence import Evidence
from quorumlog.chaos.checkers.validity import Gate, gates
from quorumlog.chaos.checkers.verdict import Finding
from quorumlog.chaos.history.reading import gather
from quorumlog.chaos.judge import judge, judge_history
from quorumlog.cli.main import main
from tests.chaos.model import MS, World, copy_of
from tests.chaos.model_groups import lawful

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_matplotlib")]

HISTORIES = int(os.environ.get("QUORUMLOG_HISTORIES", "100"))
"""How many legal histories are judged; `make judge` takes 10,000."""
PARTS = max(20, HISTORIES // 200)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("part", range(PARTS))
def test_a_legal_history_raises_no_alarm(part: int) -> None:
    for seed in range(part, HISTORIES, PARTS):
        verdict = judge_history(lawful(seed).history())
        assert not verdict.anomalies, f"seed {seed}: {verdict.to_text()}"


@pytest.mark.sweep(quick=0)
def test_legal_histories_have_what_is_hard_to_judge() -> None:
    hard: Counter[str] = Counter()
    for seed in range(10):
        history = lawful(seed).history()
        logs = Evidence(history).all_logs()
        unknown = [one.values[0] in log.found for log in logs for one in log.produces if not one.ok and not one.failed]
        leaders = [one for one in history.fetches if one.leader]
        hard += Counter(
            {
                "unknown and found": sum(unknown),
                "unknown and not found": len(unknown) - sum(unknown),
                "refused": sum(one.failed for one in history.produces),
                "trimmed": sum(log.trimmed for log in logs),
                "deleted": sum(one.result == "deleted" for one in history.metas),
                "written twice": sum(len(log.again) for log in logs),
                "acknowledged as a duplicate": sum(one.duplicate for one in history.produces),
                "commit fenced": sum(one.failed for one in history.commits),
                "commit unknown": sum(not one.ok and not one.failed for one in history.commits),
                "partition released": sum(not one.given for one in history.ownerships),
                "partition heard of when the next owner had committed": sum(
                    one.given and later.generation > one.generation and later.invoked < one.invoked
                    for one in history.ownerships
                    for later in history.commits
                    if set(one.partitions) & later.positions.keys()
                ),
                "read from a deposed leader": sum(
                    one.tp == two.tp and one.completed < two.invoked and one.high_watermark > two.high_watermark
                    for one, two in pairwise(leaders)
                ),
            }
        )
    assert len(hard) == 12
    assert min(hard.values()) >= 5, hard


@cache
def read_to_the_end() -> World:
    worlds = (lawful(seed) for seed in range(20))
    return next(world for world in worlds if all(read.ok for read in world.history().final_reads))


def complete() -> World:
    """A legal run in which every final read succeeded, and a fault bit long before."""
    world = copy.copy(read_to_the_end())
    world.run = copy_of(world.run)
    world.lines = copy_of(world.lines)
    nemesis(world, -60_000, -59_999, [], {"resets": 1}, number=0, kind="reset")
    return world


@pytest.fixture
def world() -> World:
    return complete()


def test_a_legal_run_passes(world: World, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["chaos", "judge", str(world.save(tmp_path / "run")), "--output", "json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert told["verdict"] == "passed"
    assert told == {"directory": str(tmp_path / "run")} | json.loads((tmp_path / "run" / "verdict.json").read_text())


@pytest.mark.sweep(quick=0)
def test_the_same_history_has_the_same_verdict(world: World, tmp_path: Path) -> None:
    world.save(tmp_path / "run")
    judge(tmp_path / "run")
    first = (tmp_path / "run" / "verdict.json").read_bytes()
    judge(tmp_path / "run")
    assert (tmp_path / "run" / "verdict.json").read_bytes() == first


def test_an_anomaly_convicts_also_an_invalid_run(
    world: World, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    line = next(line for line in world.lines if line["f"] == "final_read" and line["recs"])
    line["recs"][0][5] = "nothing that anybody wrote"
    world.save(tmp_path / "run", planned=[{"fault": "kill"}])
    assert main(["chaos", "judge", str(tmp_path / "run")]) == 3
    told = capsys.readouterr().out
    assert told.startswith("verdict: anomaly\nK5 t/0: offset ")
    assert "    final #1 final_read, " in told
    assert "gate bite kill: 0 of 1" in told


def test_a_run_in_which_a_fault_did_not_bite_is_invalid(world: World, tmp_path: Path) -> None:
    world.save(tmp_path / "run", planned=[{"fault": "kill"}])
    assert main(["chaos", "judge", str(tmp_path / "run")]) == 4


@pytest.mark.parametrize(
    "fact", [{"bugs": ["Traceback"]}, {"lacking": ["node 3 does not answer"]}, {"gave_up": ["the log has diverged"]}]
)
def test_a_bug_is_found_also_where_too_little_happened(world: World, tmp_path: Path, fact: dict[str, Any]) -> None:
    world.run |= fact
    world.save(tmp_path / "run", planned=[{"fault": "kill"}])
    assert main(["chaos", "judge", str(tmp_path / "run")]) == 5


def test_a_folder_that_is_no_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["chaos", "judge", str(tmp_path)]) == 2
    assert "run.json" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("schedule.json", "[1]", "schedule.json is no list of faults"),
        ("run.json", '{"exits": [{}]}', "run.json: exits"),
        (
            "history/x.jsonl",
            '{"t": 1, "p": "x", "s": 1, "e": "invoke", "f": "sneeze"}\n',
            "operation 1 of x is no event",
        ),
    ],
)
def test_what_is_wrong_in_a_folder_is_named(
    world: World, tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, content: str, said: str
) -> None:
    (world.save(tmp_path) / name).write_text(content)
    assert main(["chaos", "judge", str(tmp_path)]) == 2
    assert said in capsys.readouterr().err


@pytest.mark.sweep(quick=0)
def test_a_folder_that_takes_no_report_is_judged(
    world: World, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (world.save(tmp_path) / "report.html").mkdir()
    assert judge(tmp_path).finding is Finding.PASSED
    assert "report.html" in caplog.text


def closed(world: World, planned: list[dict[str, Any]] | None = None, **run: Any) -> dict[str, Gate]:
    history = gather(world.run | run, planned or [], [dict(line) for line in world.lines])
    return {gate.name: gate for gate in gates(Evidence(history)) if not gate.open}


def nemesis(
    world: World,
    begin_ms: int,
    end_ms: int,
    targets: list[str],
    bit: dict[str, Any],
    number: int = 1,
    kind: str = "kill",
) -> None:
    began = world.run["began_ns"]
    head = {"p": "nemesis", "s": number, "f": "nemesis"}
    told = {"kind": kind, "targets": targets, "params": {}, "seed": 1}
    world.lines.append(head | {"t": began + begin_ms * MS, "e": "invoke"} | told)
    world.lines.append(head | {"t": began + end_ms * MS, "e": "ok", "bit": bit})


def windows(world: World, **run: Any) -> set[str]:
    """The faults under which too little succeeded."""
    names = closed(world, **run)
    assert all(name.startswith("window ") for name in names), names
    return {name.removeprefix("window ").removesuffix(" of appends") for name in names}


def ended(status: int, at_seconds: float = 0.0, *, expected: bool = False) -> dict[str, Any]:
    return {"node": 1, "pid": 7, "status": status, "at_seconds": at_seconds, "expected": expected}


def test_too_little_succeeded(world: World) -> None:
    assert closed(world) == {}
    gate = closed(world, seconds=1000)["throughput"]
    assert gate.measured < gate.required == 50.0


def test_less_need_succeed_where_clients_try_less(world: World) -> None:
    nemesis(world, 395, 3000, ["node 1"], {"exit_code": -9})
    assert closed(world, seconds=100).keys() == {"throughput", "window kill nemesis #1"}
    assert closed(world, seconds=100, rate=4.0) == {}


def test_reads_alone_are_not_enough(world: World) -> None:
    world.lines = [line for line in world.lines if (line["f"], line["e"]) != ("produce", "ok")]
    assert closed(world)["throughput of appends"].measured == 0.0
    nemesis(world, 0, 1200, ["node 1"], {"exit_code": -9})
    assert closed(world).keys() == {"throughput of appends", "window kill nemesis #1 of appends"}


def test_writes_alone_are_not_enough(world: World) -> None:
    world.lines = [line for line in world.lines if line["f"] not in ("fetch", "poll")]
    assert closed(world).keys() == {"reads"}


def test_a_run_without_a_fault_proves_nothing(world: World) -> None:
    world.lines = [line for line in world.lines if line["f"] != "nemesis"]
    assert closed(world).keys() == {"faults"}


@pytest.mark.parametrize(("kind", "is_closed"), [("wipe", False), ("read_error", False), ("kill", True)])
def test_a_node_that_is_cut_off_from_what_it_has_lost_makes_no_majority(
    world: World, kind: str, is_closed: bool
) -> None:
    world.lines = [{**line, "t": line["t"] + 41_000 * MS} for line in world.lines]
    nemesis(world, 0, 500, ["node 3"], {"seen": 1}, kind=kind)
    nemesis(world, 1000, 20_000, ["2>1"], {"chunks_held": 1}, number=2, kind="one_way")
    nemesis(world, 21_000, 40_000, ["1>2"], {"chunks_held": 1}, number=3, kind="one_way")
    assert ("one_way nemesis #3" in windows(world)) is is_closed


def test_too_little_succeeded_while_a_fault_lasted(world: World) -> None:
    nemesis(world, 395, 3000, ["node 1"], {"exit_code": -9})
    (gate,) = closed(world).values()
    assert gate.name == "window kill nemesis #1"
    assert gate.measured < gate.required == 100


def test_a_short_window_needs_less() -> None:
    world = complete()
    nemesis(world, 395, 1500, ["node 1"], {"exit_code": -9})
    (gate,) = closed(world).values()
    assert gate.required == 55
    world = complete()
    nemesis(world, 395, 1200, ["node 1"], {"exit_code": -9})
    assert closed(world) == {}


@pytest.mark.parametrize(
    "targets", [["node 1", "node 2"], ["1>2", "3>2", "3>1"], ["node 2", "1>3"], ["node 1", "node 2", "node 3"]]
)
def test_without_a_majority_nothing_need_succeed(targets: list[str]) -> None:
    world = complete()
    world.lines = [{**line, "t": line["t"] + 5000 * MS} for line in world.lines]
    nemesis(world, 0, 4000, targets[:1], {"exit_codes": [-9]})
    nemesis(world, 1000, 3000, targets[1:], {"exit_codes": [-9]}, number=2)
    assert closed(world) == {}


def test_while_no_client_goes_on_nothing_need_succeed() -> None:
    world = complete()
    world.lines = [{**line, "t": line["t"] + 5000 * MS} for line in world.lines]
    nemesis(world, 0, 4000, ["client log"], {"still_seconds": 4})
    assert closed(world, workloads=["log"]) == {}
    assert windows(world, workloads=["log", "groups"]) == {"kill nemesis #1"}


def test_while_faults_together_hit_most_nodes_nothing_need_succeed() -> None:
    world = complete()
    world.lines = [{**line, "t": line["t"] + 5000 * MS} for line in world.lines]
    nemesis(world, 0, 2000, ["node 1"], {"exit_code": -9})
    assert windows(world) == {"kill nemesis #1"}
    nemesis(world, 1900, 4000, ["node 1"], {"exit_code": -9}, number=2)
    assert windows(world) == {"kill nemesis #1", "kill nemesis #2"}
    nemesis(world, 1900, 4000, ["node 2"], {"exit_code": -9}, number=3)
    assert closed(world) == {}


@pytest.mark.parametrize(("later_ms", "is_closed"), [(15_000, False), (40_000, True)])
def test_after_a_time_without_a_majority_successes_may_take_a_while(later_ms: int, is_closed: bool) -> None:
    world = complete()
    world.lines = [{**line, "t": line["t"] + later_ms * MS} for line in world.lines]
    nemesis(world, 0, 4000, ["node 1", "node 2"], {"exit_codes": [-9, -9]})
    assert ("window kill nemesis #1" in closed(world)) is is_closed


def test_faults_that_tie_others_together_are_one_trouble() -> None:
    world = complete()
    world.lines = [{**line, "t": line["t"] + 20_000 * MS} for line in world.lines]
    everybody = ["node 1", "node 2", "node 3"]
    nemesis(world, 0, 4000, everybody, {"exit_codes": [-9]})
    nemesis(world, 3000, 9000, ["node 1"], {"exit_code": -9}, number=2)
    nemesis(world, 8000, 18_000, everybody, {"exit_codes": [-9]}, number=3)
    assert closed(world) == {}


def test_but_they_must_come_before_the_next_fault() -> None:
    world = complete()
    world.lines = [{**line, "t": line["t"] + 15_000 * MS} for line in world.lines]
    nemesis(world, 0, 4000, ["node 1", "node 2"], {"exit_codes": [-9, -9]})
    nemesis(world, 14_500, 15_000, ["node 3"], {"exit_code": -9}, number=2)
    assert windows(world) == {"kill nemesis #1"}


@pytest.mark.parametrize(
    ("fact", "is_closed"),
    [
        ({"exits": [ended(-9, expected=True)]}, False),
        ({"exits": [ended(-11)]}, True),
        ({"exits": [ended(70)]}, True),
        ({"exits": [ended(1)]}, True),
        ({"bugs": ["Traceback (most recent call last):"]}, True),
    ],
)
def test_a_node_shows_a_bug_by_its_end_or_in_its_log(world: World, fact: dict[str, Any], is_closed: bool) -> None:
    assert ("nodes" in closed(world, **fact)) is is_closed


@pytest.mark.parametrize(
    ("status", "kind", "target", "after_seconds", "is_closed"),
    [
        (1, "write_error", "node 1", 0.5, False),
        (1, "write_error", "node 1", 20.0, False),
        (1, "write_error", "node 1", 40.0, True),
        (1, "write_error", "node 2", 0.5, True),
        (70, "write_error", "node 1", 0.5, True),
        (1, "kill", "node 1", 0.5, True),
    ],
)
def test_a_node_may_end_by_itself_where_a_fault_made_it(
    world: World, status: int, kind: str, target: str, after_seconds: float, is_closed: bool
) -> None:
    nemesis(world, 0, 900, [target], {"refused": 3}, kind=kind)
    end = ended(status, at_seconds=world.run["began_ns"] / 1e9 + after_seconds)
    assert ("nodes" in closed(world, exits=[end])) is is_closed


def test_a_cluster_that_was_not_whole_in_the_end_says_what_it_lacked(world: World) -> None:
    assert closed(world, lacking=[]) == {}
    (gate,) = closed(world, lacking=["node 3 does not answer"]).values()
    assert gate.name == "whole"
    assert "node 3 does not answer" in gate.explanation


@pytest.mark.parametrize("targets", [["node 1"], ["1>2", "2>1"], ["orders"]])
def test_with_a_majority_something_must_succeed(targets: list[str]) -> None:
    world = complete()
    world.lines = [{**line, "t": line["t"] + 5000 * MS} for line in world.lines]
    nemesis(world, 0, 4000, targets, {"exit_codes": [-9]})
    assert windows(world) == {"kill nemesis #1"}


def test_a_fault_that_showed_nothing_did_not_bite(world: World) -> None:
    nemesis(world, 10, 20, ["node 1"], {})
    (gate,) = closed(world, planned=[{"fault": "kill"}]).values()
    assert (gate.name, gate.measured, gate.required) == ("bite kill", 0, 1)


def test_final_reads_are_missing(world: World) -> None:
    finals = [line for line in world.lines if line["f"] == "final_read"]
    for line in finals:
        if line["tp"] == "t/0":
            line["e"] = "fail"
    assert closed(world).keys() == {"final reads", "drained"}
    world.lines = [line for line in world.lines if line["f"] != "final_read"]
    assert closed(world).keys() == {"final reads", "drained"}


def test_a_value_is_written_once(world: World) -> None:
    one, two = [line for line in world.lines if line["f"] == "produce" and line["e"] == "invoke"][:2]
    two["vals"] = one["vals"]
    assert "values" in closed(world)


def test_every_code_has_a_rule() -> None:
    for code, checker in CHECKERS.items():
        assert (checker.__doc__ or "").startswith(f"{code}: ")


def test_every_code_is_told() -> None:
    page = (Path(__file__).resolve().parents[2] / "docs/contributors/testing.md").read_text()
    assert [code for code in CHECKERS if f"| {code} |" not in page] == []


def test_findings_have_codes_of_their_own() -> None:
    assert {finding: finding.exit_code for finding in Finding} == {
        Finding.PASSED: 0, Finding.ANOMALY: 3, Finding.INVALID: 4, Finding.BUG: 5,
    }  # fmt: skip
