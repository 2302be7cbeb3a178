"""Runs the command line as users do, in a process, or more cheaply in the test's own."""

import contextlib
import json
import logging
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, override
from unittest.mock import patch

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
        done = self._complete(arguments, stdin)
        assert done.returncode == code, f"{arguments}: exit code {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done

    def _complete(self, arguments: tuple[object, ...], stdin: str) -> subprocess.CompletedProcess[str]:
        return run_cli(arguments, self.environment, SECONDS, stdin)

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


class InProcessProgram(Program):
    """`run` calls the command in the test's own process, which costs far less."""

    @override
    def _complete(self, arguments: tuple[object, ...], stdin: str) -> subprocess.CompletedProcess[str]:
        from quorumlog.cli.main import main

        if stdin:
            return super()._complete(arguments, stdin)
        words = list(map(str, arguments))
        with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
            with patch.dict(os.environ, self.environment), patch.multiple(sys, stdout=stdout, stderr=stderr):
                logging.root.addHandler(logging.lastResort)  # as in a process without pytest's handlers
                try:
                    code = main(words)
                except SystemExit as ended:  # argparse's way
                    code = ended.code
                finally:
                    logging.root.removeHandler(logging.lastResort)
            stdout.seek(0)
            stderr.seek(0)
            return subprocess.CompletedProcess(words, code, stdout.read(), stderr.read())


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
