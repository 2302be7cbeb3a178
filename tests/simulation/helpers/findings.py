"""What nodes report about their health."""

from __future__ import annotations

import asyncio

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.diagnosis.examine import Examination
from quorumlog.diagnosis.findings import diagnoses_of
from quorumlog.diagnosis.sample import sample_of
from quorumlog.node.telemetry.metrics import Sample
from quorumlog.node.telemetry.names import Names
from quorumlog.node.telemetry.queues import survey_queues
from quorumlog.node.telemetry.survey import survey_archives, survey_backup, survey_quotas, survey_replicas
from tests.simulation.scenes import FAST

TOLD_SECONDS = 2 * FAST.tick_seconds
"""By then a node has told the others how its disk is."""


def reported(world, subject, metric):
    """The severities of the subject's findings, and the metric's sum over the nodes."""
    sample, found = Sample(), Examination()
    for node in world.nodes.values():
        found.answers[str(node.node_id)] = node.broker.parts.reporting.status()
        survey_archives(node.broker, sample)
        survey_backup(node.broker, sample)
        survey_queues(node.broker, Names(200), sample)
        survey_quotas(node.broker, sample)
        asyncio.run(survey_replicas(node.broker, sample))
    findings = diagnoses_of(*[sample_of(found, 0)] * 2)
    return [one.severity for one in findings if one.subject == subject], sum(sample.numbers[metric].values())


def find(world: World, node: SimNode, *, full: bool) -> None:
    """Let a node find its disk full, or not any more, and tell the others."""
    assert node.broker is not None
    node.broker.gate.disk_full = "full" if full else None
    world.run(TOLD_SECONDS)
