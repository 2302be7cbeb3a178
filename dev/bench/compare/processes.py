"""Child processes that do not outlive the benchmark."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

from quorumlog.chaos.cluster.processes import tied


def spawn(
    command: Sequence[str | Path], folder: Path, out: IO[bytes], err: IO[bytes], env: Mapping[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Start a process in a group of its own; it dies with this one, however that ends."""
    settings = ("QUORUMLOG_", "RABBITMQ_", "OTEL_", "CELERY_")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(settings)}
    return subprocess.Popen(
        tied(command),
        cwd=folder,
        env={**inherited, "TMPDIR": str(folder), **(env or {})},
        stdin=subprocess.DEVNULL,
        stdout=out,
        stderr=err,
        process_group=0,
    )


def signal_group(process: subprocess.Popen[bytes], number: signal.Signals) -> None:
    """Signal a process of `spawn` and its group, unless it has ended."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, number)


def end(process: subprocess.Popen[bytes]) -> None:
    """Kill a process of `spawn` with its group."""
    signal_group(process, signal.SIGKILL)
    process.wait()
