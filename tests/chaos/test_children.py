"""What a run starts does not outlive it."""

import subprocess
import sys
from functools import partial
from pathlib import Path

import psutil
import pytest

from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

RUN = """
import pathlib, signal, sys, time
from quorumlog.chaos.cluster.processes import spawn
log = pathlib.Path(sys.argv[1])
child = spawn([sys.executable, "-c", "import time; print('up', flush=True); time.sleep(60)"], log)
while sys.argv[2] == "up" and not log.read_text():
    time.sleep(0.01)
print(child.pid, flush=True)
signal.pause()
"""


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_a_child_ends_with_a_run_that_is_killed(tmp_path: Path) -> None:
    for moment in ("starting", "up"):
        with subprocess.Popen([sys.executable, "-c", RUN, tmp_path / moment, moment], stdout=subprocess.PIPE) as run:
            assert run.stdout is not None
            child = psutil.Process(int(run.stdout.readline()))
            run.kill()
        until(partial(has_ended, child), f"the child ends, which was {moment}")
