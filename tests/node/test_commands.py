"""How the program of a node ends."""

from pathlib import Path

import pytest

from tests.harness.node import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.processes]

FAILS = """
import argparse, asyncio, sys, threading
from pathlib import Path
from quorumlog.node import commands, server
from quorumlog.node.errors import NodeError

class Server(server.NodeServer):
    def __init__(self, config, level_required):
        self.failed = asyncio.get_running_loop().create_future()

    async def start(self):
        asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)
        {trouble}

    async def stop(self):
        pass

server.NodeServer = Server
arguments = argparse.Namespace(config=Path(sys.argv[-1]), insecure=False, migrate=False, newest_level=False)
sys.exit(commands.run_node(arguments))
"""
SALVAGES = """
import argparse, asyncio, signal, sys
from pathlib import Path
from quorumlog.node import commands, server
from quorumlog.node.storage.startup.interrupt import Interrupted

class Server:
    def __init__(self, config, level_required):
        self.failed = asyncio.get_running_loop().create_future()
        self.interrupted = asyncio.Event()
        self.interrupt = self.interrupted.set

    def reload(self):
        pass

    async def start(self):
        signal.raise_signal(signal.SIGTERM)
        await self.interrupted.wait()
        raise Interrupted

    async def stop(self):
        pass

server.NodeServer = Server
arguments = argparse.Namespace(config=Path(sys.argv[-1]), insecure=False, migrate=False, newest_level=False)
sys.exit(commands.run_node(arguments))
"""


def run(program: str, folder: Path) -> tuple[int, str]:
    """The program's exit code and output."""
    script = folder / "program.py"
    script.write_text(program)
    node = NodeProcess(1, folder, program=script)
    node.data.mkdir()
    node.start()
    try:
        return node.wait(), node.output()
    finally:
        node.clean_up()


@pytest.mark.parametrize(
    ("trouble", "code", "said"),
    [
        ("self.failed.set_result(ValueError('nobody knew'))", 70, "nobody knew"),
        ("self.failed.set_result(NodeError('the disk broke'))", 1, "the disk broke"),
        ("raise RuntimeError('no thread can be started')", 70, "no thread can be started"),
    ],
)
def test_a_failed_node_ends_although_a_thread_hangs(tmp_path: Path, trouble: str, code: int, said: str) -> None:
    exit_code, output = run(FAILS.format(trouble=trouble), tmp_path)
    assert exit_code == code, output
    assert said in output


def test_a_node_that_is_told_to_stop_while_it_salvages_ends_in_order(tmp_path: Path) -> None:
    exit_code, output = run(SALVAGES, tmp_path)
    assert exit_code == 0, output
    assert "the salvage restarts at the next start" in output
