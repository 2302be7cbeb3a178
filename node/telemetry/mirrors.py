"""Metrics of mirrors, the processes that copy topics from another cluster.

The leader of the metadata log (`__cluster`) reports them, because a mirror that has died could not report itself.
"""

from quorumlog.common.mirrors.health import STATES, health_of, lag_of
from quorumlog.node.broker.broker import Broker
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.names import Names


def survey_mirrors(broker: Broker, sample: Sample) -> None:
    names = Names(broker.context.config.metrics_names_max)
    now_ms = broker.context.clock.wall_ms()
    for topic in broker.catalogue.topics.values() if broker.cluster.takes_requests else ():
        if (mirror := topic.mirror) is None:
            continue
        health = health_of(mirror, now_ms)
        (name,) = names.labels(mirror.name)
        for state in STATES:
            sample.add(Metric.MIRROR_TOPICS, state == health.state, name, state)
        if not mirror.promoted:
            silent_seconds = max(0, now_ms - (mirror.contact_ms or topic.created_at_ms)) / 1000
            sample.add(Metric.MIRROR_TOPICS, len(mirror.report.topics_not_copied), name, "stalled")
            sample.add(Metric.MIRROR_LAG, lag_of(mirror.report) or 0, name)
            sample.add(Metric.MIRROR_MISSED, mirror.report.missed, name)
            sample.raise_to(Metric.MIRROR_LAG_AGE, health.lag_seconds, name)
            sample.raise_to(Metric.MIRROR_CONTACT, silent_seconds, name)
