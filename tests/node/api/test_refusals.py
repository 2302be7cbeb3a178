"""What a node remembers of refused clients, and what doctor makes of it."""

import random

import pytest

from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.refusals import ENTRIES_MAX, RECENT_SECONDS, Refusal, RefusalLog
from quorumlog.node.clock import ManualClock
from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.listeners.kafka.registry import APIS
from quorumlog.node.listeners.kafka.response_errors import refusals_in
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import ProposalRefused
from quorumlog.tools.diagnosis.examine import Examination
from quorumlog.tools.diagnosis.refusals import refusal_findings
from quorumlog.tools.diagnosis.sample import sample_of

KEYLESS = Refusal("kafka", "Produce", "INVALID_RECORD")
SHOP = RequestContext("kafka", "shop", host="10.0.0.1")


def findings(log, clock):
    return list(refusal_findings(sample_of(Examination({"a": pb.StatusResponse(refusals=log.recent(clock))}), 0)))


@pytest.mark.parametrize("ids", ["same", "worker-{}", "{:x}"])
@pytest.mark.parametrize("looping", [SHOP, RequestContext("kafka", "bank", host="10.0.0.2")])
def test_a_looping_client_hides_no_other(looping, ids):
    log, clock, rng = RefusalLog(), ManualClock(), random.Random(1)
    log.add(KEYLESS, SHOP, "web", "", clock)
    for _ in range(2 * ENTRIES_MAX):
        log.add(KEYLESS, looping, ids.format(rng.getrandbits(64)), "", clock)
    assert len(list(log.recent(clock))) <= ENTRIES_MAX
    assert log.counts == {KEYLESS: 2 * ENTRIES_MAX + 1}
    assert len(found := findings(log, clock)) <= 2
    assert any(all(word in one.message for word in ("'shop'", "'web'", "10.0.0.1")) for one in found)


@pytest.mark.parametrize(("reason", "at_the_node"), [("UNKNOWN", True), ("UNKNOWN_QUEUE", False)])
def test_a_client_is_not_blamed_for_an_error_of_the_node(reason, at_the_node):
    log, clock = RefusalLog(), ManualClock()
    log.add(Refusal("grpc", "Receive", reason), SHOP, "web", "", clock)
    (found,) = findings(log, clock)
    assert ("logs" in found.fix) == at_the_node


def test_a_repeated_refusal_warns_while_it_goes_on_and_is_then_forgotten():
    log, clock = RefusalLog(), ManualClock()
    for _ in range(10):
        log.add(KEYLESS, SHOP, "\udcff" * 30_000, "", clock)
    for seconds, severities in ((0, ["WARNING"]), (61, ["INFO"]), (RECENT_SECONDS, [])):
        clock.advance(seconds)
        assert [one.severity for one in findings(log, clock)] == severities


def test_a_redirect_is_no_refusal():
    partitions = [{"error_code": code} for code in (0, Code.NOT_LEADER_OR_FOLLOWER, Code.OFFSET_OUT_OF_RANGE)]
    fetched = {"responses": [{"topic": "orders", "partitions": partitions}]}
    assert list(refusals_in(APIS[1].response, fetched)) == [("OFFSET_OUT_OF_RANGE", "for 'orders'")]


@pytest.mark.parametrize(
    ("message", "advice"),
    [
        ("the database of node 1 is behind with its compaction", "disk"),
        (str(ProposalRefused(2, 1, 2)), "links"),
        ("user 'shop' is over its quota of 5 requests per second", "quota"),
    ],
)
def test_quotas_are_advised_only_if_a_quota_throttles(message, advice):
    log, clock = RefusalLog(), ManualClock()
    log.add(Refusal("grpc", "Produce", "THROTTLED"), SHOP, "web", message, clock)
    (found,) = findings(log, clock)
    assert advice in found.fix
    assert ("quota" in found.fix) == (advice == "quota")
