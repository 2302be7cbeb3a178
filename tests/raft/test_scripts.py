"""The transcripts of testdata/: each says in its first lines what it shows.

`--rewrite` writes what they print now into their files; commit only changes that you understand.
"""

from pathlib import Path

import pytest

from tests.raft.conftest import Expect
from tests.raft.node_script import NodeScript
from tests.raft.script import run_script

pytestmark = pytest.mark.simulated

HERE = Path(__file__).parent
CORE_SCRIPTS = sorted((HERE / "testdata").glob("*.txt"))
NODE_SCRIPTS = sorted((HERE / "testdata" / "node").glob("*.txt"))
SCRIPTS = CORE_SCRIPTS + NODE_SCRIPTS
README = HERE / "README.md"
BEGIN_OF_TABLE = "<!-- the table is written by `--rewrite` -->\n\n"

CLASSES = {
    "R1": "term, vote or entries not durable before the reply",
    "R2": "a replica counts itself before its own sync",
    "R3": "a completion counts for what was cut and came back",
    "R4": "an entry of an older term committed by counting",
    "R5": "a matching suffix truncated",
    "R6": "committed beyond what was verified",
    "R7": "below the compacted prefix taken for a conflict",
    "R8": "match, next or commit index not monotone",
    "R9": "an answer of another term, session or stranger counted, or one counted twice",
    "R10": "success reported though the term changed",
    "R11": "a new leader reads before its first commit",
    "R12": "a stale leader reads",
    "R13": "pre-vote, check-quorum and stickiness lock each other out",
    "R14": "livelock under partial partitions or split votes",
    "R15": "membership: majorities that do not meet, two changes at once, removed ones counted",
    "R16": "learners: promoted too early, silent when asked, forgotten",
    "R17": "removed or wiped replicas disturb, or vote again",
    "R18": "snapshot and log not switched at once",
    "R19": "snapshots that are stale, come twice or get lost",
    "R20": "a healthy replica stays behind for ever",
    "R21": "a stored state and its applied index do not belong together",
    "R22": "a command that cannot be applied is passed over, applied twice, or takes the node down",
    "R23": "many groups: one taken for a deleted one, hidden by its node's heartbeat, or holding up the others",
    "R24": "a transfer leaves two writers or loses proposals",
}


@pytest.mark.parametrize("path", CORE_SCRIPTS, ids=lambda path: path.stem)
def test_script_prints_what_it_says(path: Path, expect: Expect) -> None:
    expect(path, run_script(path.read_text()))


@pytest.mark.slow
@pytest.mark.parametrize("path", NODE_SCRIPTS, ids=lambda path: path.stem)
def test_node_script_prints_what_it_says_under_any_seed(path: Path, expect: Expect) -> None:
    expect(path, run_script(path.read_text(), NodeScript(seed=1)))
    # What chance decides would change with every edit that draws one number more.
    assert run_script(path.read_text(), NodeScript(seed=2)) == path.read_text()


def test_every_class_of_bugs_has_scripts() -> None:
    assert set(scripts_by_class()) == set(CLASSES)
    assert len(SCRIPTS) >= 30


def test_the_readme_lists_the_scripts_of_every_class(expect: Expect) -> None:
    expect(README, README.read_text().split(BEGIN_OF_TABLE)[0] + BEGIN_OF_TABLE + table())


def scripts_by_class() -> dict[str, list[str]]:
    """The scripts of each class, as their first lines say: `# R1, R2: what it shows`."""
    found: dict[str, list[str]] = {}
    for path in SCRIPTS:
        marks, _, purpose = path.read_text().partition("\n")[0].removeprefix("# ").partition(": ")
        assert purpose, f"{path.name} begins without classes and purpose"
        for mark in marks.split(", "):
            assert mark in CLASSES, f"{path.name} is of class {mark}"
            found.setdefault(mark, []).append(path.relative_to(HERE / "testdata").with_suffix("").as_posix())
    return found


def table() -> str:
    rows = [
        f"| {mark} | {CLASSES[mark]} | {', '.join(scripts)} |\n"
        for mark, scripts in sorted(scripts_by_class().items(), key=lambda row: int(row[0][1:]))
    ]
    return "| class | what goes wrong | scripts |\n|---|---|---|\n" + "".join(rows)
