"""Token buckets and limits, on a manual clock."""

import random

import pytest

from quorumlog.node.broker.core.resources.rate_limiter import RateLimiter
from quorumlog.node.clock import ManualClock
from quorumlog.node.metadata import decisions
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.features import NEWEST
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.survey import survey_quotas
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand, ClusterSnapshot
from quorumlog.proto.quotas import DEFAULT_LIMITS, FETCH_BYTES, PRODUCE_BYTES, REQUESTS, UNLIMITED
from tests.node.broker.lone_broker import LoneBroker, batch
from tests.node.metadata.founded import descriptor, good


def limiter_with(quotas):
    catalogue, clock = Catalogue(), ManualClock(1000.0)
    catalogue.quotas.apply(pb.QuotaSettings(quotas=[{"user": user, "rates": rates} for user, rates in quotas.items()]))
    catalogue.restore(catalogue.snapshot())
    return RateLimiter(catalogue, clock), clock


@pytest.mark.parametrize(("size_bytes", "per_second"), [(1, 20), (100, 10), (5000, 0.2)])
def test_connections_that_never_pause_share_the_tighter_rate_evenly(size_bytes, per_second):
    limiter, clock = limiter_with({"app": {PRODUCE_BYTES: 1000, REQUESTS: 20}})
    user, tickets, served = limiter.of("app"), [None] * 3, [-1] * 3
    user.delay(PRODUCE_BYTES)
    clock.advance(3600)  # an idle hour saves up one second
    for _ in range(2500):
        for connection in range(3):
            while tickets[connection] is None or not tickets[connection].seconds_left():
                served[connection] += 1
                tickets[connection] = user.enqueue(PRODUCE_BYTES, size_bytes)
        clock.advance(0.04)
    assert sum(served) == pytest.approx(101 * per_second, abs=3)
    assert min(served) > sum(served) / 4


def test_the_default_applies_to_each_user_separately_and_rate_by_rate():
    limiter, _ = limiter_with({"": {PRODUCE_BYTES: 10, FETCH_BYTES: 10}, "big": {PRODUCE_BYTES: UNLIMITED}})
    for name, produce_seconds in (None, 9), ("app", 9), ("big", 0):
        user = limiter.of(name)
        user.charge(PRODUCE_BYTES, 100)
        user.charge(FETCH_BYTES, 30)
        assert [user.delay(kind) for kind in (PRODUCE_BYTES, FETCH_BYTES, REQUESTS)] == [produce_seconds, 2, 0]
    assert limiter_with({"app": {REQUESTS: 1}})[0].of("other") is None


@pytest.mark.parametrize(("level", "limits"), [(1, {}), (NEWEST, DEFAULT_LIMITS)])
def test_only_a_new_cluster_has_default_limits(level, limits):
    catalogue, rng = Catalogue(), random.Random(1)
    founding = decisions.founding([descriptor(1)], cluster_id=b"", rng=rng, now_ms=0, feature_level=level)
    good(catalogue.apply(1, ClusterCommand(found_cluster=decisions.found_cluster(founding, rng=rng))))
    assert ClusterSnapshot.FromString(catalogue.snapshot()).HasField("quotas") == bool(limits)
    good(catalogue.apply(2, ClusterCommand(raise_feature_level={"level": NEWEST, "catalogue_version": 1})))
    assert catalogue.quotas.limits == limits


def test_a_partition_at_its_producer_limit_takes_known_producers_and_does_not_stay_idle():
    lone = LoneBroker()
    lone.create("t")
    lone.broker.catalogue.quotas.apply(pb.QuotaSettings(limits={"producers": 1}))

    def code(producer_id, sequence=0):
        return lone.produce("t", batch([b"v"], producer=(producer_id, 0, sequence)))[0].error.code

    assert [code(1), code(2), code(1), code(1, 1)] == [pb.OK, pb.LIMIT_EXCEEDED, pb.OK, pb.OK]
    lone.clock.advance(3601)
    assert [code(2), code(3)] == [pb.OK, pb.LIMIT_EXCEEDED], "an append moves the partition's time on"


def test_metrics_show_who_is_throttled_and_how_near_a_limit_is():
    lone, sample = LoneBroker(), Sample()
    lone.create("t")
    lone.broker.catalogue.quotas.apply(pb.QuotaSettings(quotas=[{"rates": {PRODUCE_BYTES: 1}}], limits={"topics": 4}))
    for _ in range(3):
        lone.broker.parts.rate_limiter.of("app").enqueue(PRODUCE_BYTES, 100)
    survey_quotas(lone.broker, sample)
    assert sample.numbers[Metric.THROTTLED] == {("app", PRODUCE_BYTES): 2}
    assert sample.numbers[Metric.LIMIT_USED]["topics",] == 0.25
