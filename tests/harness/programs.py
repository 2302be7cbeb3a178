"""Runs the command line as users do, in a process."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.harness.forking import PipedCommand, run_cli
from tests.harness.node import NodeProcess

SECONDS = 60.0


def command(*arguments: object) -> list[str]:
    return [sys.executable, "-m", "quorumlog", *map(str, arguments)]


class Program:
    """The program with a cluster to talk to."""

    def __init__(self, addresses: str) -> None:
        self.environment = {**os.environ, "QUORUMLOG_BOOTSTRAP": addresses}

    def run(self, *arguments: object, stdin: str = "", code: int = 0) -> subprocess.CompletedProcess[str]:
        """Run it to its end. Its exit code must be `code`."""
        done = run_cli(arguments, self.environment, SECONDS, stdin)
        assert done.returncode == code, f"{arguments}: exit code {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done

    def lines(self, *arguments: object, stdin: str = "") -> list[str]:
        return self.run(*arguments, stdin=stdin).stdout.splitlines()

    def json(self, *arguments: object) -> Any:
        return json.loads(self.run(*arguments, "--output", "json").stdout)

    @contextlib.contextmanager
    def running(self, *arguments: object, stdin: int | None = None) -> Iterator[PipedCommand]:
        """Run it in the background; it is killed at the end of the block if it still runs."""
        process = PipedCommand(arguments, self.environment, has_input=stdin == subprocess.PIPE)
        try:
            yield process
        finally:
            process.kill()
            process.communicate()


def runs(pid: int) -> bool:
    """Whether the process exists and has not ended."""
    try:
        return "zombie" not in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError:
        return False


def quorumlog(*words: str, node: NodeProcess, code: int) -> list[str]:
    """The lines that the program prints when asked at this node's address. Its exit code must be `code`."""
    done = run_cli([*words, "-b", node.client_address])
    assert done.returncode == code, (words, done.stdout + done.stderr)
    return (done.stdout + done.stderr).splitlines()
