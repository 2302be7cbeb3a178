"""Runs one loop, whose handler sends signals to the program. `test_signals.py` sets the variables."""

import asyncio
import ctypes
import multiprocessing
import os
import signal
import sys
import threading
import time

import quorumlog
from quorumlog.cli.main import main
from quorumlog.util import signals

NAME, STEPS = os.environ["NAME"], os.environ["STEPS"].split()


def send(name):
    os.kill(int(os.environ["TARGET"]), signal.Signals[name])


def handle(_=None):
    for step in STEPS:
        if step.startswith("SIG"):
            send(step)
            time.sleep(0.02)  # or the kernel could merge two signals
        elif step == "pause":
            time.sleep(0.5)
        elif step == "hang":
            for _ in range(1200):
                time.sleep(0.1)
        elif step == "deadlock":  # in C, where no signal handler runs
            threading.Timer(1, send, ["SIGTERM"]).start()
            mutex = ctypes.create_string_buffer(64)
            for _ in range(2):
                ctypes.CDLL(None).pthread_mutex_lock(mutex)
    print("finished", flush=True)


def source_of(client, loop):
    return client.consumer(NAME, group=NAME, stop="latest") if "consumer" in loop else client.worker(NAME)


def run_blocking(loop):
    with quorumlog.connect() as client, source_of(client, loop) as source:
        try:
            source.run(handle, **({"time_limit": 600} if "thread" in loop else {}))
        finally:
            assert signal.getsignal(signal.SIGTERM) is BEFORE


async def run_async(loop):
    async with quorumlog.aio.connect() as client, source_of(client, loop) as source:
        await source.run(handle)


def run_in_pool():
    os.environ["TARGET"] = str(os.getpid())
    quorumlog.connect().producer(linger=10).send(NAME, b"buffered")
    handle()


if __name__ == "__main__":
    os.environ["TARGET"], loop = str(os.getpid()), sys.argv[1]
    # Wide margins, so that load cannot turn one kind of second signal into the other.
    signals.REPEAT_SECONDS = 1.0 if "doubled" in STEPS else 0.01
    BEFORE = (lambda *_: os.write(1, b"own\n")) if "own" in STEPS else signal.SIG_DFL
    signal.signal(signal.SIGTERM, BEFORE)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if loop == "pool":
        (child := multiprocessing.get_context("fork").Process(target=run_in_pool, name="ForkPoolWorker-1")).start()
        child.join()
        sys.exit(128 - child.exitcode if child.exitcode < 0 else child.exitcode)
    elif loop == "work COMMAND":
        sys.exit(main(["work", NAME, "--", sys.executable, "-c", "import stopped_program as p; p.handle()"]))
    elif loop.split()[0] == "work":
        sys.exit(main(["work", NAME, "--handler", "stopped_program:handle", *loop.split()[1:]]))
    elif "async" in loop:
        asyncio.run(run_async(loop))
    else:
        run_blocking(loop)
