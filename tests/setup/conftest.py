from contextlib import ExitStack, closing

import pytest

from quorumlog.cli.main import main
from quorumlog.node.setup import plan
from quorumlog.node.setup.host.releases import Releases
from tests.harness.ports import CLAIMS, free_ports
from tests.setup.machines import FolderMachine, borrow_packages, create_environment, use_no_index


@pytest.fixture
def setup(tmp_path, monkeypatch):
    """Runs `quorumlog setup VERB prod ...`, and returns its exit code."""
    monkeypatch.chdir(tmp_path)
    return lambda verb, *arguments: main(["setup", verb, "prod", *map(str, arguments)])


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Makes hosts, which may each have two nodes."""
    for listener in plan.PORTS:
        while not CLAIMS.claim([(port := free_ports(1)[0]) + 1]):
            pass
        monkeypatch.setitem(plan.PORTS, listener, port)
    borrowed = borrow_packages(tmp_path / "borrowed")
    monkeypatch.setattr(Releases, "create_environment", lambda _, folder: create_environment(folder, borrowed))
    use_no_index(monkeypatch)
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(closing(FolderMachine(tmp_path / name)))
