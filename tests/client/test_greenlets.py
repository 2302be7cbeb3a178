"""Under gevent, the loops of several clients share one OS thread."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PROGRAM = """
from gevent import monkey; monkey.patch_all()
import asyncio, threading, gevent
from quorumlog.sync.portal import Portal

all_in_a_task = threading.Barrier(3)

async def pause():
    task = asyncio.current_task()
    all_in_a_task.wait()  # switches greenlets inside the task, as a DNS lookup or a lock does
    assert asyncio.current_task() is task

def client():
    portal = Portal()
    portal.call(pause())
    portal.close()

clients = [gevent.spawn(client) for _ in range(2)]
asyncio.run(pause())  # the application's own loop
gevent.joinall(clients, raise_error=True)
"""


def test_each_loop_keeps_its_current_task_across_switches():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
