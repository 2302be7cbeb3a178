"""Deleted topics and queues, and abandoned groups, leave nothing behind that live ones need."""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest
from opentelemetry.sdk.resources import Resource

from quorumlog import aio
from quorumlog.node.clock import ManualClock
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.otel_metrics import MetricsPush, PrometheusPage
from tests.harness.collector import Collector, Scrape
from tests.harness.ports import free_ports
from tests.node.starting import deciding, found
from tests.node.tls.pki import running


def sample_of(counts):
    sample = Sample()
    sample.add(Metric.UPTIME, 1)
    for topic, count in counts.items():
        sample.add(Metric.PRODUCED_RECORDS, count, topic)
    return sample


def test_a_new_name_has_a_series_after_thousands_of_others():
    page = PrometheusPage(Resource({}), ManualClock())
    assert page.render(sample_of({f"old-{number}": 1 for number in range(2100)})).count('"old-') == 2100
    text = page.render(sample_of({"new": 7}))
    assert 'quorumlog_produce_records_total{messaging_destination_name="new"} 7.0' in text
    assert "old-" not in text


@pytest.mark.parametrize(("preference", "values", "starts"), [("cumulative", [5, 8, 2], 2), ("delta", [5, 3, 2], 3)])
def test_a_pushed_counter_begins_anew_with_a_recreated_topic(monkeypatch, preference, values, starts):
    with closing(Collector()) as collector:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.endpoint)
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", preference)
        clock, points = ManualClock(), []
        push = MetricsPush(Resource({"service.instance.id": "1"}), clock)
        for total in (5, 8, 2):
            clock.advance(1)
            push.push(sample_of({"orders": total}))
            points += collector.metrics(1)[Metric.PRODUCED_RECORDS.title].sum.data_points
        push.finish(sample_of({}))
    assert [point.as_int for point in points] == values
    assert len({point.start_time_unix_nano for point in points}) == starts


@asynccontextmanager
async def watched_node(folder, **settings):
    http = f"127.0.0.1:{free_ports(1)[0]}"
    async with running(1, folder, http_address=http, tick_seconds=0.02, **settings) as node:
        await found(node)
        await deciding(node)
        async with aio.connect(node.identify().client_address) as client:
            yield node, client, lambda: asyncio.to_thread(Scrape, http)


async def use_queue(client, name):
    await client.queues.create(name)
    async with client.producer() as producer:
        await producer.send(name, b"x")
    async with client.worker(name) as worker, await anext(worker):
        pass


async def delete_queue(client, name):
    await client.queues.delete(name)
    for queue in await client.queues.list():  # its dead letters
        await client.queues.delete(queue.name)


@pytest.mark.slow
def test_live_names_keep_their_series(tmp_path):
    async def main():
        async with watched_node(tmp_path, metrics_names_max=3, metrics_empty_groups_max=2) as (_, client, scrape):
            for number in range(4):
                await use_queue(client, f"old-{number}")
                if number < 2:
                    await scrape()
                await delete_queue(client, f"old-{number}")
            await use_queue(client, "jobs")
            page = await scrape()
            assert page.values("quorumlog_produce_records_total") == [1]
            assert page.values("quorumlog_produce_records_total", messaging_destination_name="jobs") == [1]
            assert page.values("quorumlog_queue_workers", queue="jobs")

            await client.topics.create("orders", partitions=1)
            async with client.producer() as producer:
                await producer.send("orders", b"x")
            for group in ("billing", *(f"abandoned-{number}" for number in range(30))):
                await client.groups.reset(group, "orders", to={0: 0})
            await scrape()
            async with client.consumer("orders", group="billing") as consumer:
                await anext(aiter(consumer))
                page = await scrape()
            assert page.values("quorumlog_group_lag_records", messaging_consumer_group_name="billing") == [1]
            assert sorted(page.values("quorumlog_group_members")) == [0, 0, 1]
            assert page.values("quorumlog_group_unreported") == [28]

    asyncio.run(main())
