"""`python -m dev.docs.faults_run`: runs the buggy worker of docs/applications/faults.md, and records the verdict,
the picture and the excerpt of the report that the guide shows."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from dev.docs.markdown import FENCE, ROOT
from quorumlog.chaos.checkers.verdict import APPLICATION_FAILED
from quorumlog.chaos.history.reading import read
from quorumlog.chaos.report.timeline import timeline
from quorumlog.chaos.report.transcript import transcript

GUIDE = ROOT / "docs/applications/faults.md"
SECTION = "### Find a lost invoice"
LINES_BEFORE = 2
LINES_AFTER = 2


def blocks(language):
    """The code blocks of the section, and of those after it."""
    text = GUIDE.read_text()
    return [one for one in FENCE.finditer(text, text.index(SECTION)) if one["info"] == language]


def save_program(folder, *, is_repaired):
    """Write the guide's worker.py and check.py. The repair replaces the loop at the worker's end."""
    worker, check, repaired_loop = (one["code"] for one in blocks("python"))
    if is_repaired:
        worker = worker[: worker.index(repaired_loop.splitlines()[0])] + repaired_loop
    (folder / "worker.py").write_text(worker)
    (folder / "check.py").write_text(check)


def around_the_loss(history, printed):
    """The lines of the run's transcript around the sending of the first invoice that was lost."""
    first_lost = re.search(r"^lost invoices: \[(\d+)", printed, re.MULTILINE)[1]
    entries = transcript(history)
    index = [entry.text for entry in entries].index(f"sending invoice {first_lost}")
    shown = entries[index - LINES_BEFORE : index + 1 + LINES_AFTER]
    return "".join(f"{entry.seconds:5.2f} s  {entry.source:8}  {entry.text}\n" for entry in shown)


def record(folder):
    from quorumlog.chaos.report.picture import figure  # needs matplotlib, which the tests of the guide do not

    save_program(folder, is_repaired=False)
    (command,) = (one["code"] for one in blocks("sh"))
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    ran = subprocess.run(
        ["sh", "-c", command], cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=False
    )
    assert ran.returncode == APPLICATION_FAILED, ran.stdout
    printed = ran.stdout[ran.stdout.rindex("lost invoices:") :]
    history = read(Path(re.search(r"^the run is in (\S+);", printed, re.MULTILINE)[1]))
    recorded = printed, around_the_loss(history, printed)
    text = GUIDE.read_text()
    # From the end, so that the positions of the earlier blocks stay valid.
    for block, content in reversed(list(zip(blocks("text"), recorded, strict=True))):
        text = text[: block.start("code")] + content + text[block.end("code") :]
    GUIDE.write_text(text)
    figure(timeline(history)).savefig(
        GUIDE.with_suffix(".svg"), facecolor="white", metadata={"Date": None, "Creator": None}
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        record(Path(temporary))
