"""Handlers for test_work_processes.py. A job's value says what to do."""

import asyncio
import contextvars
import os
import re
import resource
import signal
import subprocess
import sys
import time
from functools import cache
from pathlib import Path

import quorumlog

SEEN = contextvars.ContextVar("seen", default=False)


@cache
def producer():
    return quorumlog.connect().producer()


def keep_the_gil():
    re.fullmatch("(a+)+", "a" * 80 + "!")


def misbehave(job):
    match job.value:
        case b"spin":
            subprocess.Popen(["sleep", "600"])  # it holds standard output open
            print(os.getpid())
            keep_the_gil()
        case b"crash":
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            signal.raise_signal(signal.SIGSEGV)
        case b"exit":
            sys.exit(3)
        case b"wait":
            print(os.getpid())
            while not Path("go").exists():
                time.sleep(0.01)


def serve(job):
    assert not SEEN.get()
    SEEN.set(True)
    match job.value:
        case {"send": topic}:
            producer().send(topic, "follow-up")
        case "retry" if job.attempt == 1:
            job.renew("1m").result()
            job.nack(delay=0).result()
        case "reply":
            assert job.reply('"early"').result()
        case "fail":
            raise KeyError("no such order")
    return {"pid": os.getpid(), "attempt": job.attempt, "key": job.key}


async def serve_async(job):
    await job.renew("1m")
    await asyncio.sleep(0)
    return serve(job)


def generator(job):
    yield


def set_up():
    os.environ["SET_UP"] = "yes"


def die_unless_set_up(job):
    if job.value == b"die" or "SET_UP" not in os.environ:
        os._exit(1)


def kill_worker_at_150(job):
    with Path("runs").open("a") as runs:
        runs.write(f"{int(job.value)} {job.attempt}\n")
    if job.value == b"150":
        os.kill(os.getpid(), signal.SIGKILL)
