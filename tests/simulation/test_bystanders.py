"""The bystander check passes beside each fault, and fails if a cut-off node acts as if it were the cluster."""

import pytest

from quorumlog.chaos.sim.bystanders.faults import FAULTS, Fault
from quorumlog.chaos.sim.cluster.failures import Verdict
from quorumlog.chaos.sim.seeds import Job, perform
from quorumlog.node.broker.amqp.spill import Spiller
from quorumlog.node.broker.core.cluster.contact import ClusterContact
from quorumlog.node.broker.leadership.slowness import Slowness
from quorumlog.node.replica.copy_window import CopyWindow

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=0)  # CI runs `make sim`, whose seeds take these faults in turn
@pytest.mark.parametrize("fault", FAULTS)
def test_bystanders_make_progress(fault):
    outcome = perform(Job(1, bystanders=fault))
    assert outcome.verdict is Verdict.GREEN, outcome.story
    assert ("seeded_bugs" in outcome.counts) == (fault == "queue_bug")


@pytest.mark.sweep(quick=0)
def test_they_do_so_beside_one_cut_link_once_the_leaders_have_moved(monkeypatch):
    monkeypatch.setitem(FAULTS, "link", Fault(lambda load, one: load.world.cut.add((min(one.peers), one.node_id)), 40))
    outcome = perform(Job(1, bystanders="link"))
    assert outcome.verdict is Verdict.GREEN, outcome.story


@pytest.mark.sweep(quick=0)
def test_the_check_fails_if_a_node_ignores_that_it_is_cut_off(monkeypatch):
    monkeypatch.setattr(ClusterContact, "has_majority", True)
    outcome = perform(Job(1, bystanders="alone"))
    assert outcome.verdict is Verdict.LIVENESS
    assert all(client in outcome.message for client in ("Kafka", "AMQP")), outcome.message
    assert outcome.command.endswith("--seed 1 --bystanders alone")


@pytest.mark.sweep(quick=0)
def test_the_check_fails_if_a_forgotten_queue_stays_in_memory(monkeypatch):
    monkeypatch.setattr(Spiller, "step", lambda _: None)
    outcome = perform(Job(1, bystanders="forgotten_subscriber"))
    assert (outcome.verdict, "AMQP broadcaster" in outcome.message) == (Verdict.LIVENESS, True)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("fault", ["slow_disk", "narrow_link"])
def test_the_check_fails_if_slowness_is_ignored(monkeypatch, fault):
    monkeypatch.setattr(Slowness, "has_faster_disk", lambda *_: False)
    monkeypatch.setattr(CopyWindow, "free_bytes", 1 << 40)
    assert perform(Job(1, bystanders=fault)).verdict is Verdict.LIVENESS
