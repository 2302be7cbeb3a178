"""What real nodes and clients tell a scraper and a collector."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

import quorumlog
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.messaging_pb2 import Message, PublishRequest
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub
from tests.harness.cluster import Cluster, MakeCluster
from tests.harness.collector import Collector, Scrape, Sent, attributes
from tests.harness.ports import free_ports
from tests.harness.streams import consuming
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Watched(NamedTuple):
    cluster: Cluster
    collector: Collector
    http_addresses: dict[int, str]

    def scrape(self) -> Scrape:
        return Scrape(
            *(self.http_addresses[node.node_id] for node in self.cluster.processes if node.process is not None)
        )

    def commit(self, group: str, topic: str, offset: int) -> None:
        with quorumlog.connect(self.cluster.bootstrap) as client:
            client.groups.reset(group, topic, to={0: offset})


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watched]:
    """Three nodes, of which the last test that uses them kills one."""
    cluster, collector = Cluster(folder=tmp_path_factory.mktemp("watched"), bare=True), Collector()
    addresses = {node_id: f"127.0.0.1:{port}" for node_id, port in enumerate(free_ports(3), 1)}
    for node in cluster.processes:
        node.configure(http_address=addresses[node.node_id])
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.endpoint)
            for name in ("OTEL_METRIC_EXPORT_INTERVAL", "OTEL_BSP_SCHEDULE_DELAY", "OTEL_BLRP_SCHEDULE_DELAY"):
                patch.setenv(name, "300")
            cluster.up()
        yield Watched(cluster, collector, addresses)
    finally:
        cluster.clean_up()
        collector.close()
    assert [node.output() for node in cluster.processes if "Traceback" in node.output()] == []


@pytest.mark.main_path
def test_records_calls_and_errors_are_counted(watched: Watched) -> None:
    watched.cluster.create_topic("counted")
    with quorumlog.connect(watched.cluster.bootstrap) as client:
        with client.producer() as producer:
            producer.send_many("counted", [b"x" * 100] * 7)
        with client.consumer("counted", stop="latest") as consumer:
            assert len(list(consumer)) == 7
    node = watched.cluster.node(1)
    with pytest.raises(grpc.RpcError):
        node.admin.DescribeTopic(pb.DescribeTopicRequest(name="nope"))
    node.log.ProduceOnce(pb.ProduceRequest(batches=[pb.PartitionBatch(topic="counted", partition=9)]))

    scrape, topic = watched.scrape(), {"messaging_destination_name": "counted"}
    assert scrape.values("quorumlog_produce_records_total", **topic) == [7]
    assert scrape.sum("quorumlog_produce_size_bytes_total", **topic) > 700
    assert scrape.sum("quorumlog_fetch_records_total", **topic) >= 7
    assert scrape.values("quorumlog_produce_duration_seconds_count", error_type="UNKNOWN_PARTITION") == [1]
    assert scrape.values(
        "rpc_server_call_duration_seconds_count",
        rpc_method="quorumlog.v1.Admin/DescribeTopic",
        rpc_response_status_code="NOT_FOUND",
    ) == [1]
    assert scrape.sum("quorumlog_raft_commit_duration_seconds_count") >= 1
    assert all(scrape.values("quorumlog_disk_sync_duration_seconds_sum"))
    assert scrape.values("quorumlog_raft_replicas", **topic) == [1, 1, 1]
    assert scrape.sum("quorumlog_raft_elections_total") >= scrape.sum("quorumlog_raft_leaders") > 0


def test_queues_are_counted_by_state(watched):
    def counts():
        scrape, states = watched.scrape(), ("ready", "leased", "delayed", "dead")
        return [scrape.sum("quorumlog_queue_messages", queue="jobs", state=state) for state in states]

    with quorumlog.connect(watched.cluster.bootstrap) as client:
        client.queues.create("jobs")
        with client.producer() as producer:
            producer.send_many("jobs", [b"x"] * 9)
            producer.send("jobs", b"x", delay="1h")
        with client.worker("jobs", prefetch=3) as worker:
            next(worker).reject()
            next(worker).nack(delay="1h")
            until(lambda: counts() == [4, 3, 2, 1], "all states are reported")
    scrape = watched.scrape()
    assert scrape.sum("quorumlog_queue_oldest_age_seconds", queue="jobs", role="work") > 0
    assert scrape.values("quorumlog_queue_oldest_age_seconds", queue="jobs.dead", role="dead_letters")
    assert scrape.sum("quorumlog_queue_outcomes_total", queue="jobs", outcome="rejected") == 1
    assert scrape.values("quorumlog_delayed_messages", messaging_destination_name="jobs") == [1]


@pytest.mark.sweep(quick=0)
def test_lag_is_told_once_and_from_the_disk_too(watched: Watched) -> None:
    watched.cluster.create_topic("lagging")
    with quorumlog.connect(watched.cluster.bootstrap) as client, client.producer() as producer:
        for _ in range(5):  # more than stays in memory
            producer.send("lagging", bytes(700_000)).result()

    def lag(name: str) -> list[float]:
        return watched.scrape().values(name, messaging_consumer_group_name="slow")

    for offset in (1, 4):
        watched.commit("slow", "lagging", offset)
        until(lambda: lag("quorumlog_group_lag_records") == [5 - offset], "its records are told")  # noqa: B023
        until(lambda: sum(lag("quorumlog_group_lag_age_seconds")) > 0, "their age is told")
    watched.commit("slow", "lagging", 5)
    until(lambda: lag("quorumlog_group_lag_age_seconds") == [0], "it has caught up")


@pytest.mark.sweep(quick=0)
def test_a_member_that_joins_is_a_rebalance(watched: Watched) -> None:
    watched.cluster.create_topic("shared")
    with quorumlog.connect(watched.cluster.bootstrap) as client, client.consumer("shared", group="busy") as consumer:
        consumer.open()
        group = {"messaging_consumer_group_name": "busy"}
        until(lambda: watched.scrape().values("quorumlog_group_members", **group) == [1], "it has joined")
        assert watched.scrape().sum("quorumlog_group_rebalances_total", **group) >= 1


def test_a_collector_is_sent_numbers_and_histograms(watched: Watched) -> None:
    until(lambda: "quorumlog.raft.term" in watched.collector.metrics(2), "a member's metrics come")
    metrics = watched.collector.metrics(2)
    assert metrics["quorumlog.disk.free"].gauge.data_points[0].as_int > 0
    assert metrics["process.cpu.time"].sum.is_monotonic
    assert "quorumlog.coordination.nodes" in metrics
    (syncs,) = metrics["quorumlog.disk.sync.duration"].histogram.data_points
    assert syncs.count == sum(syncs.bucket_counts) > 0
    topics = [attributes(point.attributes) for point in metrics["quorumlog.raft.term"].gauge.data_points]
    assert {"messaging.destination.name": "__cluster"} in topics


def test_a_failure_is_logged_with_the_trace_that_plain_rows_have_named(watched: Watched) -> None:
    trace_id, collector = bytes(range(16)), watched.collector
    contexts = (b"malformed", b"00-%s-%s-00" % (b"1" * 32, b"1" * 16), f"00-{trace_id.hex()}-{'2' * 16}-01".encode())
    rows = pb.Rows(records=[pb.Record(headers=[pb.Header(name="ql.traceparent", value=one)]) for one in contexts])
    watched.cluster.node(1).log.ProduceOnce(pb.ProduceRequest(batches=[pb.PartitionBatch(topic="absent", rows=rows)]))

    ((_, span),) = until(lambda: collector.spans("append absent", trace_id), "its span comes")
    (line,) = until(lambda: [one for one in collector.logs() if one.trace_id == trace_id], "its line comes")
    assert len(span.links) == 1, "of what is sampled alone"
    assert (line.span_id, line.severity_text) == (span.span_id, "INFO")
    assert span.status.message in line.body.string_value
    assert any("serves cluster" in one.body.string_value for one in collector.logs())


def test_a_published_message_continues_the_trace_in_its_header(watched: Watched) -> None:
    watched.cluster.create_topic("published")
    trace_id = bytes(range(1, 17))
    message = Message(headers={"traceparent": f"00-{trace_id.hex()}-{'2' * 16}-01".encode()})
    with grpc.insecure_channel(watched.cluster.node(2).client_address) as channel:
        MessagingServiceStub(channel).Publish(PublishRequest(topic="published", messages=[message], request_id="id"))
    until(lambda: watched.collector.spans("append published", trace_id), "its span comes")
    method = "quorumlog.messaging.v1.MessagingService/Publish"
    assert watched.scrape().values("rpc_server_call_duration_seconds_count", rpc_method=method) == [1]


@pytest.mark.sweep(quick=0)
def test_a_consume_stream_is_traced_and_counted_once_and_its_group_has_a_lag(watched):
    watched.cluster.create_topic("consumed")
    trace_id, topic = bytes(range(2, 18)), {"messaging_destination_name": "consumed"}
    traced = Message(headers={"traceparent": f"00-{trace_id.hex()}-{'2' * 16}-01".encode()})

    def lag():
        return watched.scrape().values("quorumlog_group_lag_records", messaging_consumer_group_name="streams", **topic)

    with grpc.insecure_channel(watched.cluster.node(2).client_address) as channel:
        MessagingServiceStub(channel).Publish(PublishRequest(topic="consumed", messages=[traced, Message(), Message()]))
        with consuming(channel, topic="consumed", group="streams") as stream:
            first, *_ = stream.take(3)
            assert first.message.headers == traced.headers
            stream.send(ack=[first.ack_id])
            until(lambda: lag() == [2], "the ack lowers the lag")
            assert watched.scrape().sum("quorumlog_fetch_records_total", **topic) == 3
    until(lambda: watched.collector.spans("fetch consumed", trace_id), "its span comes")


@pytest.mark.sweep(quick=0)
def test_a_node_stops_although_its_collector_never_answers(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as mute:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{mute.getsockname()[1]}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600")
        monkeypatch.setenv("OTEL_METRIC_EXPORT_INTERVAL", "100")
        node = make_cluster(nodes=1).node(1)
        node.start()
        node.until_waiting()
        assert node.stop() == 0


def test_one_trace_leads_from_send_to_the_handler_across_a_change_of_leader(watched: Watched) -> None:
    cluster, collector = watched.cluster, watched.collector
    cluster.create_topic("traced")
    with subprocess.Popen(
        [sys.executable, Path(__file__).with_name("traced_program.py"), cluster.bootstrap],
        env={**os.environ, "OTEL_EXPORTER_OTLP_ENDPOINT": collector.endpoint},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as program:
        try:
            assert program.stdin is not None
            assert program.stdout is not None
            print("before", file=program.stdin, flush=True)
            assert [program.stdout.readline(), program.stdout.readline()] == ["buffered\n", "0\n"]
            former = cluster.leader_process("traced")
            until(lambda: collector.spans("append traced"), "the leader tells its part")
            former.signal(signal.SIGSTOP)
            print("meanwhile", file=program.stdin, flush=True)
            assert program.stdout.readline() == "buffered\n"
            former.kill()
            offset, *in_handler = program.communicate(timeout=60)[0].split()
        finally:
            program.kill()
    assert (program.returncode, offset) == (0, "1")

    before, meanwhile = collector.spans("send traced")
    for (_, send), current_id, by_former in zip((before, meanwhile), in_handler, (True, False), strict=True):

        def told(name: str, trace_id: bytes = send.trace_id) -> Sent:
            """The one that has succeeded."""
            spans = partial(collector.spans, name, trace_id)
            return until(lambda: [one for one in spans() if not one.span.status.code], name)[0]

        append, commit, fetch, process = map(told, ("append traced", "commit", "fetch traced", "process traced"))
        assert (append.instance == str(former.node_id)) is by_former
        assert fetch.instance != str(former.node_id)
        assert commit.span.parent_span_id == append.span.span_id
        for _, span in (append, fetch, process):
            assert [span.parent_span_id] == [link.span_id for link in span.links] == [send.span_id]
        assert process.span.span_id.hex() == current_id
        assert attributes(process.span.attributes)["messaging.consumer.group.name"] == "billing"
    counted = collector.metrics(before.instance)
    for name in ("messaging.client.sent.messages", "messaging.client.consumed.messages"):
        assert [point.as_int for point in counted[name].sum.data_points] == [2]
    until(lambda: watched.scrape().sum("quorumlog_raft_underreplicated") > 0, "it is missed")
