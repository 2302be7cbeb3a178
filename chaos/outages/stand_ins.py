"""All the places at which the shipped code meets the world outside, and what it finds there instead."""

from __future__ import annotations

import logging
import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from unittest.mock import patch

from quorumlog.chaos.outages.process import Thread, this_process
from quorumlog.chaos.outages.rpc import Rpc
from quorumlog.chaos.outages.timeline import Timeline
from quorumlog.chaos.sim.storage import SimQuarantine


@contextmanager
def standing_in(timeline: Timeline, rpc: Rpc) -> Iterator[None]:
    """Replace them for a while, in the whole interpreter. What is logged goes into the story."""
    rng, clock = timeline.rng, timeline.clock
    secrets = SimpleNamespace(randbits=rng.getrandbits, token_bytes=rng.randbytes)
    seeded = SimpleNamespace(Random=lambda: random.Random(rng.getrandbits(64)))
    log = logging.getLogger("quorumlog")
    stand_ins = {
        "asyncio.open_connection": rpc.open_connection,
        "grpc.aio.insecure_channel": rpc.insecure_channel,
        "grpc.aio.server": rpc.server,
        "quorumlog.aio.client.random": seeded,
        "quorumlog.cli.examine.random": seeded,
        "quorumlog.clock.time": SimpleNamespace(
            monotonic=clock.now,
            CLOCK_BOOTTIME=None,
            CLOCK_MONOTONIC=None,
            clock_gettime=lambda _: clock.now(),
            time=lambda: clock.wall_ms() / 1000,
            time_ns=lambda: clock.wall_ms() * 1_000_000,
        ),
        "quorumlog.node.disk.shutil": SimpleNamespace(disk_usage=lambda _: SimpleNamespace(free=1 << 40)),
        "quorumlog.node.driver.ThreadPoolExecutor": lambda _, name: Thread(this_process(), name),
        "quorumlog.node.founding.secrets": secrets,
        "quorumlog.node.server.DataFolder": lambda _: this_process().disk.files,
        "quorumlog.node.server.DatabaseFolder": lambda *_: this_process().disk.database,
        "quorumlog.node.server.SystemClock": lambda: this_process().clock,
        "quorumlog.node.server.Twins": lambda *_: SimQuarantine(this_process().disk.database, rng.randbytes),
        "quorumlog.node.server.secrets": secrets,
    }
    with ExitStack() as stack:
        for name, stand_in in stand_ins.items():
            stack.enter_context(patch(name, stand_in))
        stack.enter_context(patch.multiple(log, handlers=[_Story(timeline)], propagate=False))
        stack.callback(log.setLevel, log.level)
        log.setLevel(logging.INFO)
        yield


class _Story(logging.Handler):
    def __init__(self, timeline: Timeline) -> None:
        super().__init__()
        self._timeline = timeline

    def emit(self, record: logging.LogRecord) -> None:
        """Tell it. What is logged with a traceback is a bug that the shipped code has lived through."""
        self._timeline.tell(record.getMessage())
        if record.exc_info is not None and record.exc_info[1] is not None:
            self._timeline.fail(record.exc_info[1])
