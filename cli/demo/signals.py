"""Stop signals and progress reports of the demo's child processes."""

import asyncio
import json
import sys
import threading

from quorumlog.util.signals import handling, handling_async


def stop_event() -> asyncio.Event:
    """Return an event that SIGTERM and SIGINT set."""
    stopping = asyncio.Event()
    handling_async(lambda _: stopping.set()).register()
    return stopping


def blocking_stop_event() -> threading.Event:
    """Like `stop_event`, for a program without an event loop."""
    stopping = threading.Event()
    handling(lambda _: stopping.set()).register()
    return stopping


def report(**fields: object) -> None:
    """Report to the parent process, as one line of JSON."""
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()
