"""The outages themselves: they can be replayed, and they see what is wrong."""

import os
import subprocess
import sys

import pytest

from quorumlog.aio.producing.produce_stream import ProduceStream
from quorumlog.chaos.outages.outcomes import play
from quorumlog.chaos.sim.cluster.failures import Verdict
from quorumlog.proto import client_pb2 as pb

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def first_failure(fault: str) -> Verdict | None:
    verdicts = (play(fault, seed).verdict for seed in range(1, 20))
    return next((verdict for verdict in verdicts if verdict is not Verdict.GREEN), None)


@pytest.mark.sweep(quick=0)
@pytest.mark.processes
def test_a_seed_has_the_same_trace_whatever_the_hashes_of_strings() -> None:
    command = [sys.executable, "-m", "quorumlog.chaos.outages", "--seed", "6", "--fault", "crashing"]
    environments = ({**os.environ, "PYTHONHASHSEED": hash_seed} for hash_seed in ("1", "2"))
    one, two = (subprocess.check_output(command, env=environment, text=True) for environment in environments)
    assert one == two
    assert one.endswith("seed 6 and the verdict is GREEN\n")


@pytest.mark.sweep(quick=0)
def test_a_client_that_waits_for_a_silent_leader_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.aio.rpc.requests.STALLED_SECONDS", 3600.0)
    assert first_failure("blocked") is Verdict.LIVENESS


def test_a_record_that_is_not_where_its_ack_says_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    take = ProduceStream._take

    def misplace(stream: ProduceStream, result: pb.ProduceResult) -> None:
        result.base_offset += 1
        take(stream, result)

    monkeypatch.setattr(ProduceStream, "_take", misplace)
    assert first_failure("dead") is Verdict.CORRECTNESS


def test_an_answer_that_does_not_wait_for_the_disk_is_found_although_no_power_goes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("quorumlog.node.storage.kv.memory.MemoryStorage.sync", lambda _: None)
    outcome = play("wrong_clock", 1)
    assert outcome.verdict is Verdict.CORRECTNESS
    assert "is not on its disk" in outcome.story[-1]


def test_what_a_node_only_logs_of_a_bug_is_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("quorumlog.node.broker.admin.topics.AdminHandler.create_topic")
    outcome = play("dead", 3)
    assert outcome.verdict is Verdict.CRASH
    assert "create_topic" in outcome.story[-1]


@pytest.mark.sweep(quick=0)
def test_a_node_that_starts_beside_a_wrong_clock_may_stamp_by_it_until_it_hears_a_third() -> None:
    outcome = play("wrong_clock", 1727)
    assert outcome.verdict is Verdict.GREEN
