"""The lags that a run records of the user's queues, on one real node."""

import asyncio
import json
from types import SimpleNamespace

import pytest

import quorumlog
from quorumlog.chaos.cluster.observer import CALL_SECONDS, ClusterObserver
from quorumlog.chaos.run.sampler import Sampler
from tests.harness.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class WithoutOneReport(ClusterObserver):
    """Leaves out partition 1 of the queue `partial`, which nobody reports while that partition has no leader."""

    async def status(self, number, seconds=CALL_SECONDS):
        status = await super().status(number, max(seconds, 30))
        for report in list(status.queues):
            if report.source.queue == "partial" and report.source.partition == 1:
                status.queues.remove(report)
        return status


def fill(client, topic, queues):
    """Create a topic with a record in each of two partitions, and attach queues of other names."""
    client.topics.create(topic, partitions=2)
    for queue in queues:
        client.queues.create(queue, topic=topic, dead_letters=False)
    with client.producer() as producer:
        for partition in range(2):
            producer.send(topic, "job", partition=partition)
    for queue in queues:
        assert client.queues.describe(queue).ready == 2


@pytest.mark.sweep(quick=0)
def test_an_attached_queue_is_sampled_only_if_its_topic_is_the_users_and_all_partitions_report(tmp_path):
    async def sample(client, address):
        nodes = [SimpleNamespace(number=1, client_address=address)]
        observer = WithoutOneReport(nodes)
        scene = SimpleNamespace(sight=observer, supervisor=SimpleNamespace(nodes=nodes))
        await asyncio.to_thread(fill, client, "workload", ["of-workload"])
        try:
            async with Sampler(scene, tmp_path):
                await asyncio.to_thread(fill, client, "orders", ["complete", "partial"])
        finally:
            await observer.close()

    with Cluster(1) as cluster, quorumlog.connect(cluster.bootstrap) as client:
        asyncio.run(sample(client, cluster.bootstrap))

    last_sample = json.loads((tmp_path / "history" / "samples.jsonl").read_text().splitlines()[-1])
    assert last_sample["lags"] == {"queue complete": 2}
