"""The report of a run: what it tells, and that it needs nothing else."""

import re
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from quorumlog.chaos.history.events import History, Operation, OutputLine, Sample
from quorumlog.chaos.history.reading import gather
from quorumlog.chaos.history.telling import tell
from quorumlog.chaos.judge import judge, judge_history
from quorumlog.chaos.report.page import page
from quorumlog.chaos.report.timeline import Reign, timeline
from tests.chaos.model import MS, World
from tests.chaos.model_groups import lawful

pytestmark = pytest.mark.slow

SECOND = 1000 * MS


@pytest.fixture
def world() -> World:
    return lawful(1)


def report(world: World, **run: Any) -> str:
    history = gather(world.run | run, [], [dict(line) for line in world.lines])
    return page(history, judge_history(history))


def test_a_judged_run_has_a_report_that_is_one_file(world: World, tmp_path: Path) -> None:
    judge(world.save(tmp_path / "run"))
    text = (tmp_path / "run" / "report.html").read_text()
    assert "<svg" in text
    assert "<script" not in text
    assert not re.search(r"\bsrc=|@import|url\((?!#)", text)
    assert all(target.startswith("#") for target in re.findall(r'href="([^"]*)"', text))


@pytest.mark.sweep(quick=0)
def test_the_verdict_comes_first(world: World) -> None:
    body = report(world, seconds=1000).split("<body>")[1]
    assert body.startswith('\n<h1 class="invalid">invalid</h1>')
    assert body.index("What it lacks") < body.index("throughput") < body.index("<svg")


def test_an_anomaly_is_told_with_its_operations(world: World) -> None:
    line = next(line for line in world.lines if line["f"] == "final_read" and line["recs"])
    line["recs"][0][5] = "<script>nobody</script> wrote it"
    text = report(world)
    assert re.search(r"<h2>K5 t/\d", text)
    assert re.search(r"<li>final #\d+ final_read, [\d.]+ s to [\d.]+ s: t/\d, as node \d+ has it: \d+ records", text)
    assert "&lt;script&gt;nobody" in text
    assert "<script" not in text


@pytest.mark.usefixtures("without_matplotlib")
def test_the_end_of_a_node_is_told_by_its_signal(world: World) -> None:
    end = {"node": 2, "pid": 77, "status": -9, "at_seconds": world.run["began_ns"] / 1e9 + 3, "expected": True}
    assert "<td>3.0 s</td><td>2</td><td>77</td><td>SIGKILL</td><td>this run</td>" in report(world, exits=[end])


@pytest.mark.usefixtures("without_matplotlib")
def test_without_matplotlib_it_says_what_to_install(world: World) -> None:
    text = report(world)
    assert "There is no picture without matplotlib: pip install '.[chaos]' in a clone of quorumlog" in text
    assert "<svg" not in text
    assert "<h2>Gates</h2>" in text


def written(*acks: tuple[float, float, int, int]) -> History:
    """A history of records to one partition, each with the seconds of its beginning and end, term and node."""
    lines = []
    for number, (begin, end, term, node) in enumerate(acks):
        head = {"p": "a", "s": number, "f": "produce", "tp": "t/0"}
        lines.append(head | {"t": int(begin * SECOND), "e": "invoke", "vals": [str(number)], "batch": True})
        lines.append(head | {"t": int(end * SECOND), "e": "ok", "base_offset": number, "term": term, "node": node})
    return gather({"began_ns": 0}, [], lines)


def test_who_led_is_what_leaders_have_answered() -> None:
    told = timeline(written((0.5, 1.0, 1, 3), (1.0, 2.0, 1, 3), (3.0, 3.5, 2, 1), (3.5, 4.5, 2, 1)))
    assert sorted(told.reigns["t/0"], key=lambda reign: reign.begin) == [Reign(1.0, 2.0, 3), Reign(3.5, 4.5, 1)]


def test_a_second_without_an_acknowledgement_is_a_stall() -> None:
    told = timeline(written((0.1, 0.5, 1, 3), (0.5, 1.25, 1, 3), (1.25, 4.5, 1, 3)))
    assert told.stalls == [(1.25, 4.5)]
    assert list(told.acks) == [1, 1, 0, 0, 1]
    assert told.middle_ms[2] is None
    assert told.middle_ms[4] == 3250


def test_every_operation_has_words(world: World) -> None:
    history = world.history()
    told = [getattr(history, name) for name in History.__slots__ if name != "run"]
    operations = [one for one in chain(*told) if isinstance(one, Operation)]
    assert len({type(one) for one in operations}) == 11
    for one in operations:
        assert re.fullmatch(".+: .+", tell(one))


def struck(*faults: tuple[str, int, int, list[str]], **run: Any) -> History:
    """A history of three nodes and faults, each with its kind, its first and last second, and its targets."""
    lines = []
    for number, (kind, begin, end, targets) in enumerate(faults):
        head = {"p": "nemesis", "s": number, "f": "nemesis", "kind": kind, "targets": targets}
        lines += [head | {"t": begin * SECOND, "e": "invoke"}, head | {"t": end * SECOND, "e": "ok"}]
    for second in 0, 20:
        told = {"at": second * SECOND, "written": {"_t": 5 * second}, "lags": {r"group $\no$<b>": 3}, "leaders": {}}
        lines.append({"p": "samples", "s": second, "t": 0, "e": "ok", "f": "sample", "silent": []} | told)
    return gather({"began_ns": 0, "nodes": 3} | run, [], lines)


def test_only_faults_that_together_leave_no_majority_are_shaded() -> None:
    history = struck(
        ("kill", 1, 5, ["node 1"]),
        ("slow_disk", 1, 5, ["node 2"]),
        ("isolate", 4, 8, ["2>1", "1>2", "2>3", "3>2"]),
        ("rolling", 9, 12, ["node 1", "node 2", "node 3"]),
        ("kill_all", 14, 16, ["node 1", "node 2", "node 3"]),
    )
    assert timeline(history).without_majority == [(4, 5), (14, 16)]


def test_killed_nodes_leave_no_majority_until_they_answer_again() -> None:
    exits = [{"node": node, "pid": node, "status": -9, "at_seconds": 2, "expected": True} for node in (1, 2, 3)]
    history = struck(("kill_all", 2, 4, ["node 1", "node 2", "node 3"]), exits=exits)
    silences = {5: [1, 2, 3], 6: [1, 2], 7: [1]}
    history.samples[1:1] = [Sample(second * SECOND, {}, {}, {}, silent) for second, silent in silences.items()]
    assert timeline(history).without_majority == [(2, 7)]


@pytest.mark.parametrize(
    ("exit_code", "run", "expected"),
    [
        (0, {}, 0),
        (-15, {}, 6),
        (0, {"workloads": ["log"]}, 4),
        (1, {"workloads": ["log"]}, 6),
        (1, {"lacking": ["node 1 does not answer"]}, 5),
    ],
)
def test_only_a_bug_of_the_cluster_ranks_above_a_failed_application(exit_code: int, run: Any, expected: int) -> None:
    history = struck(application={"command": ["app"], "exit_code": exit_code, "overdue": False}, **run)
    assert judge_history(history).exit_code == expected


@pytest.mark.sweep(quick=0)
def test_the_applications_rates_are_drawn_and_its_names_stay_text() -> None:
    history = struck(application={"command": ["<b>"], "exit_code": 1, "overdue": False})
    assert timeline(history).application.rates == {"_t": [5.0]}
    text = page(history, judge_history(history))
    assert text.index("application: failed</h1>") < text.index("cluster: passed</h1>") < text.index(" _t -->")
    assert "<b>" not in text


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("without_matplotlib")
def test_the_programs_output_stands_between_the_faults_as_text() -> None:
    history = struck(("kill", 2, 4, ["node 1"]), application={"command": ["app"], "exit_code": 0, "overdue": False})
    history.output += [
        OutputLine(1 * SECOND, "command", "stdout", "before", 0),
        OutputLine(3 * SECOND, "worker 1", "stderr", "\x1b[31m<script>\x1b[0m\x07", 12),
        OutputLine(5 * SECOND, "command", "stdout", "afterwards", 0),
    ]
    text = page(history, judge_history(history))
    rows = text[text.index('class="transcript"') :]
    expected = ["before", "kill begins", "12 lines", r">&lt;script&gt;\x07<", "kill ends", "afterwards"]
    assert sorted(expected, key=rows.index) == expected
    assert "<script>" not in text


def test_only_faults_that_met_the_program_count() -> None:
    history = struck(
        ("kill", 1, 2, ["node 1"]),
        ("kill", 3, 4, ["node 2"]),
        ("pause", 5, 6, ["node 2"]),
        application={"command": ["app"], "exit_code": 0, "overdue": False},
        faults_asked=["isolate", "kill", "pause"],
    )
    history.faults[0].met = True
    verdict = judge_history(history)
    assert verdict.totals.faults == verdict.application.faults_met == {"kill": 1}
    assert verdict.application.faults_not_met == ["isolate", "pause"]
    assert "isolate, pause" in verdict.to_text()
