"""Real nodes and clients of the previous release together with this version."""

import asyncio
import json
import random
import re
import shutil
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

import quorumlog
from quorumlog.aio.activity.admin import ask_activity
from quorumlog.aio.cluster import Cluster
from quorumlog.aio.managing.security import stopped_by
from quorumlog.aio.rpc.channels import Connection
from quorumlog.cli.operating import wait_for
from quorumlog.common.mirrors.health import SILENT_SECONDS
from quorumlog.node.metadata.features import NEWEST
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import QueuesStub, SecurityStub
from quorumlog.tools.mirror.native_source import NativeSource
from quorumlog.tools.mirror.source import SourceUnavailable
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.amqp import unbind
from tests.compat import sample_data
from tests.compat.nodes import SAMPLE_LISTENERS, listen
from tests.compat.release import PREVIOUS, RELEASES, in_history
from tests.compat.workload import PARTITIONS
from tests.harness.forking import run_cli
from tests.harness.waiting import until
from tests.node.listeners.kafka.wire import Wire
from tests.node.mqtt.clients import Device
from tests.tools.archiver.archivers import Archive, send

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(not in_history(), reason="needs the history: git fetch --unshallow"),
]

LISTENERS = set(SAMPLE_LISTENERS)
TOPIC_WORKLOADS = {"log", "kafka"}


@pytest.fixture(scope="module")
def release(unpacked):
    return unpacked(PREVIOUS)


def cli(cluster, *arguments, code=0):
    done = run_cli([*arguments, "-b", cluster.bootstrap])
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr if code else done.stdout


def install(node, release=None):
    """Choose what the node runs next: a release, or this version."""
    node.program = release.node if release else None
    listen(node, LISTENERS.intersection(release.facts.listeners) if release else LISTENERS)


def restart(cluster, node, release=None):
    assert node.stop() == 0
    start(cluster, node, release)


def start(cluster, node, release=None):
    install(node, release)
    node.start()
    cluster.until_ready()
    until(lambda: not node.status().catching_up, "the node has caught up")
    assert node.status().version == (f"{release.version}.0" if release else quorumlog.__version__)


def old_client(release, action, name, node):
    release.run("tests.compat.sample_data", action, name, release.facts.level, json.dumps(node.addresses))


@contextmanager
def under_load(release, cluster, client):
    """Run the release's workloads, and check them at the end. Yield a function that waits until each has written."""

    def ends():
        assert [kind for kind, load in loads.items() if load.poll() is not None] == []
        return [end for kind in loads for _, end in sorted(client.offsets(kind).items())[:PARTITIONS]]

    def wait_for_writes():
        before = ends()
        until(lambda: all(now > was for now, was in zip(ends(), before, strict=True)), "every partition grows", 0.2)

    with ExitStack() as stack:
        loads = {}
        for kind in release.facts.workloads:
            if kind in TOPIC_WORKLOADS:
                client.topics.create(kind, partitions=PARTITIONS)
            elif kind == "queue":
                client.queues.create(kind, max_attempts=None, lease=5)
            elif kind == "messaging":
                client.topics.create(kind, partitions=1)
            command = release.command(
                "tests.compat.workload", kind, json.dumps([n.addresses for n in cluster.processes])
            )
            loads[kind] = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            stack.callback(loads[kind].kill)
        until(lambda: set(loads) <= {topic.name for topic in client.topics.list()}, "all topics exist", 0.2)
        wait_for_writes()
        yield wait_for_writes
        wait_for_writes()
        for kind, load in loads.items():
            sent, _ = load.communicate(timeout=90)
            assert load.returncode == 0, kind
            if kind in TOPIC_WORKLOADS:
                check_every_replica(cluster, client, kind, int(sent))
            elif kind in ("queue", "messaging"):
                assert client.offsets(kind) == {0: int(sent)}


def check_every_replica(cluster, client, topic, sent):
    for partition in range(PARTITIONS):
        expected = [b"%d" % number for number in range(partition, sent, PARTITIONS)]
        assert client.offsets(topic)[partition] == len(expected)
        for node in cluster.processes:
            assert [record.value for record in node.read(topic, partition, len(expected))] == expected


def check_the_level_cannot_rise(client, level):
    is_mixed = any(node.feature_level_max == NEWEST for node in client.cluster.status().nodes)
    with pytest.raises(quorumlog.Fatal, match=f"supports only level {level}"):
        client.cluster.upgrade(to=None if is_mixed else NEWEST)
    assert client.cluster.status().feature_level == level


def check_doctor(cluster):
    """The only problems are the sample's stopped mirror and, after a while, its move to a full queue."""
    expected = ["mirror by-new-mirror"]

    def with_expected_code():
        done = run_cli(["doctor", "-b", cluster.bootstrap])
        is_complete = done.returncode == len(expected) and all(one in done.stdout for one in expected)
        return is_complete and done.stdout + done.stderr

    # Only a settled leader of __cluster reports mirrors, and a stop that was not stored shows only as silence.
    report = until(with_expected_code, f"doctor exits with {len(expected)}", 2, seconds=SILENT_SECONDS + 10)
    problems = re.findall(r"^PROBLEM +([^:\n]+):", report, re.MULTILINE)
    assert [one for one in problems if one != "queue by-new-moving[0]"] == expected
    assert "quorumlog cluster upgrade" in report


def check_the_release_is_refused(release, cluster, client):
    """With its data folder, and without."""
    node, reason = cluster.node(3), f"supports only feature level {release.facts.level}"
    node.stop()
    install(node, release)
    node.start()
    assert node.wait() == 1
    assert "start the newer program again" in node.output()
    shutil.rmtree(node.data)
    node.start()
    until(lambda: reason in cluster.node(1).output(), "the others say why")
    with pytest.raises(quorumlog.Fatal, match=reason):
        client.cluster.add(node.peer_address)
    assert node.status().state == "waiting"


@pytest.mark.sweep(quick=1)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("undone", [1, 3])
def test_a_rolling_upgrade_under_load_loses_nothing_and_can_be_undone_until_the_level_is_raised(
    release, make_cluster, undone
):
    cluster, level = make_cluster(), release.facts.level
    for node in cluster.processes:
        install(node, release)
    with quorumlog.connect(cluster.up().bootstrap) as client:
        with under_load(release, cluster, client) as wait_for_writes:
            for node in cluster.processes:
                check_the_level_cannot_rise(client, level)
                restart(cluster, node)
                wait_for_writes()

            for node in cluster.processes[:undone]:
                restart(cluster, node, release)
                wait_for_writes()
            assert client.cluster.status().feature_level == level

            for node in cluster.processes[:undone]:
                restart(cluster, node)
            upgraded = json.loads(cli(cluster, "cluster", "upgrade", "--output", "json"))
            assert upgraded == {"previous_feature_level": level, "feature_level": NEWEST, "dry_run": False}
            client.topics.add_partitions("log", total=PARTITIONS + 1)
        with Wire(cluster.node(1).addresses["kafka"]) as kafka:
            until(lambda: len(kafka.call("DescribeCluster", 0)["brokers"]) == 3, "all Kafka ports are advertised")
        check_the_release_is_refused(release, cluster, client)


@pytest.mark.sweep(quick=0)  # in CI, the rolling upgrade goes back to the release
@pytest.mark.timeout(400)
def test_the_release_reads_the_entries_and_snapshots_of_this_version_until_the_level_is_raised(release, make_cluster):
    """The sample passes through both. The release applies the entries as its followers do in a mixed cluster."""
    cluster = make_cluster(nodes=1)
    (node,) = cluster.processes
    install(node, release)
    restart(cluster.up(), node)
    sample_data.run("write", "by-new", release.facts.level, node.addresses)
    check_doctor(cluster)
    node.kill()  # so it takes no snapshots
    start(cluster, node, release)
    restart(cluster, node)
    restart(cluster, node, release)
    old_client(release, "check", "by-new", node)


@pytest.mark.sweep(quick=0)  # in CI, its workloads go on after the upgrade
@pytest.mark.timeout(400)
def test_the_released_client_works_at_the_newest_level(release, make_cluster):
    cluster = make_cluster(nodes=1)
    (node,) = cluster.processes
    install(node)
    cluster.up()
    assert node.status().feature_level == NEWEST
    old_client(release, "write", "by-old", node)
    old_client(release, "check", "by-old", node)


def test_this_version_restores_a_group_into_nodes_of_the_release(release, make_cluster, tmp_path):
    cluster = make_cluster(nodes=1)
    install(cluster.node(1), release)
    with quorumlog.connect(cluster.up().bootstrap) as client:
        client.topics.create("orders", partitions=1)
        with client.producer() as producer:
            producer.send("orders", b"read")
            producer.send("orders", b"unread")
        assert cli(cluster, "consume", "orders", "-g", "billing", "-o", "start", "-n", "1") == "read\n"
        cli(cluster, "backup", "create", str(tmp_path / "backup"))
        client.groups.delete("billing")
        client.topics.delete("orders")
    cli(cluster, "backup", "restore", str(tmp_path / "backup"))
    assert cli(cluster, "consume", "orders", "-g", "billing", "-o", "start", "-n", "1") == "unread\n"


def test_this_version_previews_and_removes_on_a_node_of_the_release(release, make_cluster, tmp_path):
    cluster = make_cluster(nodes=1)
    install(cluster.node(1), release)
    with quorumlog.connect(cluster.up().bootstrap) as client:
        client.amqp.declare_queue("jobs")
        client.amqp.bind("amq.fanout", "jobs")
        client.amqp.publish("", "jobs", b"spam")
        assert json.loads(cli(cluster, "queue", "purge", "jobs", "--text", "spam", "--output", "json"))["purged"] == 1

        policies = [{"vhost": "/", "name": name, "pattern": name, "definition": {"max-length": 5}} for name in "ab"]
        (tmp_path / "policies.json").write_text(json.dumps({"policies": policies}))
        cli(cluster, "amqp", "import", str(tmp_path / "policies.json"))
        topology = client.amqp.describe()
        assert len(topology.policies) == 2

        (binding,) = (one for one in topology.bindings if one.source == "amq.fanout")
        code = wait_for(client, unbind, Guard(30, dry_run=True), binding).preview.confirmation
        assert wait_for(client, unbind, Guard(30, confirm=code), binding).value

        with Device("lamp").open(cluster.mqtt_addresses[0]) as device:
            device.send("lamp/state", b"on", retain=True)
        clear = "mqtt", "retained", "clear", "lamp/#", "--output", "json"
        code = json.loads(cli(cluster, *clear, "--dry-run"))["exactly"]
        assert json.loads(cli(cluster, *clear, "--confirm", code))["cleared"] == 1
        assert client._session.call(stopped_by(client._session.client._cluster, pb.PlannedChange(), 30)) is None


def test_this_version_describes_a_queue_of_the_release_and_can_neither_make_it_fair_nor_pause_it(release, make_cluster):
    cluster = make_cluster(nodes=1)
    install(cluster.node(1), release)
    with quorumlog.connect(cluster.up().bootstrap) as client:
        client.queues.create("jobs")
        for change in client.queues.create, client.queues.alter:
            with pytest.raises(quorumlog.Fatal) as refused:
                change("jobs", fair_by="key")
            assert refused.value.code == "UNSUPPORTED_VERSION"
        described = client.queues.describe("jobs")
        with client.producer() as producer:
            producer.send("jobs", b"")
        with client.worker("jobs") as worker:
            job = worker.get(timeout=30)
            request = ap.ActivityRequest(consumers=True, mqtt_filters=True)  # as a console of this version asks
            (answer,) = client._session.call(ask_activity(client._session.client._cluster, request, 30))
            assert [one.queue for one in answer.consumers] == ["jobs"]
            for pause_or_resume in lambda: job.release(delay=60, pause="queue"), lambda: client.queues.resume("jobs"):
                with pytest.raises(quorumlog.Fatal, match="cluster upgrade"):
                    pause_or_resume()
            job.ack().result()
    assert (described.fair_by, described.keys) == (None, ())


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("old", "parts"),
    [(1, [sample_data.Log]), (2, [sample_data.Log]), (1, sample_data.PARTS)],
    ids=["initialized by the release", "initialized by this version", "with the whole sample"],
)
@pytest.mark.timeout(300)
def test_a_cluster_of_mixed_versions_starts_at_the_level_of_the_release(release, make_cluster, old, parts):
    cluster = make_cluster(nodes=2)
    for node in cluster.processes:
        install(node, release if node.node_id == old else None)
    cluster.up()
    sample_data.run("write", "mixed", release.facts.level, cluster.node(1).addresses, parts=parts)
    sample_data.run("check", "mixed", release.facts.level, cluster.node(2).addresses, parts=parts)
    assert {node.status().feature_level for node in cluster.processes} == {release.facts.level}


@pytest.mark.sweep(quick=0)
def test_either_version_changes_metadata_through_a_leader_of_the_other(release, make_cluster):
    cluster = make_cluster(nodes=3)
    for node in cluster.processes:
        install(node, release)
    with quorumlog.connect(cluster.up().bootstrap) as client:
        for step, version in enumerate((None, release), 1):
            leader = until(lambda: cluster.node(1).status().cluster_leader.node_id, "__cluster has a leader")
            restart(cluster, asked := cluster.node(leader % 3 + 1), version)
            client.topics.create(name := f"step-{step}", partitions=1)
            client.topics.delete(name)
            check_forwarded_changes(asked, name, step)
            for node in cluster.processes:
                if version is None and node is not asked:
                    restart(cluster, node)


def check_forwarded_changes(asked, name, step):
    queues, security = QueuesStub(asked.channel), SecurityStub(asked.channel)
    acl = pb.Acl(principal=name, operation="read", resource_type="topic", name="*")
    assert security.AlterSecurity(pb.AlterSecurityRequest(add_acls=[acl])).changed
    assert queues.CreateQueue(pb.CreateQueueRequest(name=name)).queue.name == name
    queues.ChangeVirtualHost(pb.ChangeVirtualHostRequest(name=name))
    asked.admin.AlterQuotas(pb.AlterQuotasRequest(settings={"limits": {"bindings": step}}))
    assert asked.admin.DescribeQuotas(pb.DescribeQuotasRequest()).settings.limits["bindings"] == step


def test_a_node_from_before_the_release_is_refused_also_by_a_client_that_met_it_uninitialized(make_cluster, unpacked):
    *_, before, _ = RELEASES
    cluster = make_cluster(nodes=1)
    install(cluster.node(1), unpacked(before))
    cluster.start()
    cluster.node(1).until_waiting()

    async def greet_twice():
        connection = Connection(cluster.bootstrap, "test", None)
        try:
            await connection.greet(b"", 30)
            await asyncio.to_thread(cluster.initialize)
            await connection.greet(b"", 30)
        finally:
            await connection.close()

    with pytest.raises(quorumlog.Fatal, match=f"runs release {before}") as refused:
        asyncio.run(greet_twice())
    assert refused.value.code == "UNSUPPORTED_VERSION"
    assert f"needs {PREVIOUS} or later" in cli(cluster, "topic", "list", code=1)

    async def list_as_a_mirror():
        source = NativeSource(cluster.bootstrap, Cluster([cluster.bootstrap], "test", random.Random()), 30)
        try:
            await source.topics()
        finally:
            await source.close()

    with pytest.raises(SourceUnavailable, match=f"runs release {before}") as unavailable:
        asyncio.run(list_as_a_mirror())
    assert unavailable.value.hint == refused.value.hint


def test_a_group_of_the_released_client_reads_a_served_archive(release, make_cluster, tmp_path):
    cluster = make_cluster(nodes=1, settings={"archive": str(tmp_path / "lake")})
    with cluster.up().connect() as client:
        client.topics.create("logs", partitions=1)
        send(client, "logs", range(5))
        client.groups.reset("slow", "logs", to={0: 2})
        Archive(cluster, tmp_path / "lake").run("logs", "--local", "0s")
        assert cluster.node(1).replica("logs", 0).log_start_offset == 5
    printed = release.run("quorumlog", "consume", "logs", "-g", "slow", "--until", "end", "-b", cluster.bootstrap)
    assert printed.split() == ["2", "3", "4"]
