import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from dev.docs.markdown import ROOT
from quorumlog.cli.main import main
from quorumlog.node.setup import plan
from quorumlog.node.setup.host import software
from quorumlog.node.setup.host.releases import Releases
from tests.harness.ports import CLAIMS, free_ports
from tests.node.setup.machines import FolderMachine, InstalledMachine, borrow_packages, create_environment, use_no_index
from tests.node.setup.wheels import write_empty_wheel


@pytest.fixture
def ports(monkeypatch):
    """Free ports in place of the usual ones. Each host may have two nodes."""
    for listener in plan.PORTS:
        while True:
            (port,) = free_ports(1)
            if CLAIMS.claim([port + 1]):  # for a host's second node
                break
        monkeypatch.setitem(plan.PORTS, listener, port)


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    """A wheel of this checkout."""
    folder = tmp_path_factory.mktemp("wheel")
    with pytest.MonkeyPatch.context() as patch:
        use_no_index(patch)
        software.gather([ROOT], folder, Path(sys.executable))
    return next(folder.glob("*.whl"))


@pytest.fixture
def empty_wheel(tmp_path):
    """For bundles whose software is never installed."""
    return write_empty_wheel(tmp_path)


@pytest.fixture
def setup(tmp_path, monkeypatch):
    """Runs `quorumlog setup VERB prod ...`, and returns its exit code."""
    monkeypatch.chdir(tmp_path)
    return lambda verb, *arguments: main(["setup", verb, "prod", *map(str, arguments)])


@pytest.fixture
def machine(ports, tmp_path, monkeypatch):
    """Makes a host, given a name for its folder. Its nodes are killed after the test."""
    borrowed = borrow_packages(tmp_path / "borrowed")
    monkeypatch.setattr(Releases, "create_environment", lambda _, folder: create_environment(folder, borrowed))
    use_no_index(monkeypatch)
    monkeypatch.setenv("PIP_NO_DEPS", "1")  # finding the borrowed packages is most of pip's work
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(closing(FolderMachine(tmp_path / name)))


@pytest.fixture
def installed_machine(ports, tmp_path):
    """Like `machine`, but far cheaper, for tests that install no software."""
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(closing(InstalledMachine(tmp_path / name)))
