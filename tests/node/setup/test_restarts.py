"""Waiting for a node that systemd starts again."""

import pytest

from quorumlog.node.setup.host import readiness
from quorumlog.node.setup.host.machine import Machine
from quorumlog.node.setup.host.nodes import Node

pytestmark = pytest.mark.processes


class Restarting(Machine):
    """Its unit waits for an automatic restart. Each look shows the next of `counts` as NRestarts."""

    def __init__(self, counts):
        super().__init__()
        self.counts = list(counts)

    def _show(self, unit, name):
        return str(self.counts.pop(0)) if name == "NRestarts" else {"ActiveState": "activating", "Job": ""}[name]


@pytest.fixture
def wait_for(tmp_path, monkeypatch):
    """Waits for the node of a `Restarting` machine. It is ready once all its counts have been shown."""
    file = tmp_path / "node.toml"
    file.write_text('node_id = 1\nhttp_address = "127.0.0.1:1"\n')
    monkeypatch.setattr(readiness, "POLL_SECONDS", 0)

    def wait(machine):
        monkeypatch.setattr(readiness, "_why_not_ready", lambda _: "no answer" if machine.counts else None)
        readiness.wait_until_ready(machine, [Node(file, {})], seconds=60)

    return wait


@pytest.mark.parametrize("counts", [(0, 0, 1, 1), (7, 7, 8, 8)], ids=["new unit", "earlier restarts"])
def test_a_node_may_exit_once(wait_for, counts):
    machine = Restarting(counts)
    wait_for(machine)
    assert machine.counts == []


@pytest.mark.parametrize("counts", [(0, 1, 2), (7, 0, 1, 2)], ids=["new unit", "systemd resets the count"])
def test_a_node_that_keeps_exiting_has_failed(wait_for, counts):
    with pytest.raises(readiness.NodeExited):
        wait_for(Restarting(counts))
