"""`quorumlog mirror`, from Apache Kafka and from another quorumlog cluster."""

import gc
import os
import random
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import confluent_kafka as ck
import pytest
from confluent_kafka import admin

import quorumlog
from dev.bench.compare.clusters import running
from dev.bench.compare.install import PEERS
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.listeners.kafka.real import PASSWORD, USER, OneKafka, RealKafka
from tests.node.listeners.kafka.records import content, transact
from tests.node.security import site
from tests.tools.mirror.mirrors import Mirror

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]
EAGER = {"cleanup_policy": "compact", "segment_ms": 1, "min_cleanable_dirty_ratio": 0}


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    if not (PEERS / ".installed-kafka").exists():
        (pytest.fail if os.environ.get("REQUIRE_KAFKA") else pytest.skip)("python -m dev.bench.compare.install kafka")
    with running(OneKafka, PEERS, tmp_path_factory.mktemp("kafka")) as server:
        yield (kafka := RealKafka(server))
        del kafka.admin


@pytest.fixture
def mirror(cluster, capsys, tmp_path):
    yield (one := Mirror(cluster, capsys, tmp_path))
    if one.process:
        one.kill()
        print(log := one.log.read_text())
        assert "Traceback" not in log
        assert PASSWORD not in log


def login(source, folder, password=PASSWORD, **changed):
    if not (tls := source.server.pki.folder / "client-billing").exists():
        source.server.pki.client()
    settings = {
        "security_protocol": "SASL_SSL",
        "sasl_mechanism": "PLAIN",
        "sasl_jaas_config": f'x.LoginModule required \\\n  username="{USER}" \\\n  password="{password}";',
        "ssl_truststore_location": tls / "ca.crt",
        "ssl_certificate_location": tls / "tls.crt",
        "ssl_key_location": tls / "tls.key",
    }
    path = folder / "client.properties"
    path.write_text("".join(f"{key.replace('_', '.')}={value}\n" for key, value in (settings | changed).items()))
    return "--from", f"kafka://{source.server.secure}", "--source-config", path, "--allow-open"


def commit(cluster, group, topic, offset):
    consumer = cluster.consumer(group)
    consumer.commit(offsets=[ck.TopicPartition(topic, 0, offset)], asynchronous=False)
    consumer.close()


def consume(cluster, group, topic, count, **more):
    consumer = cluster.consumer(group, **more)
    consumer.subscribe([topic])
    offsets = [message.offset() for message in consumer.consume(count, WAIT)]
    consumer.commit(asynchronous=False)
    consumer.close()
    return offsets


def compacted(cluster):
    """A topic whose batches have lost records at the start, in the middle and at the end. Nothing more can go."""
    topic = cluster.topic(**EAGER)
    for keys in ("xaybzz", "xy", "xyzc"):
        cluster.send(topic, [{"key": key, "value": None if key == "c" else keys} for key in keys], linger_ms=50)
    until(lambda: cluster.send(topic, [{"key": fresh()}]) and cluster.read(topic)[2].offset() == 8, "compaction", 0.3)
    return topic


def assert_reads_from_any_offset(cluster, topic, expected):
    for offset in range(12):
        rest = [row for row in expected if row[0] >= offset]
        assert content(cluster, topic, offset=offset) == rest
        with cluster.native.consumer(partitions={topic: {0: offset}}, stop="latest") as consumer:
            assert [(one.offset, one.key, one.value) for one in consumer] == [row[:3] for row in rest]


def test_a_move_from_kafka_survives_kills_of_the_mirror_and_a_node(source, cluster, mirror, tmp_path):
    scram = admin.ScramCredentialInfo(admin.ScramMechanism.SCRAM_SHA_512, 4096)
    user = admin.UserScramCredentialUpsertion(USER, scram, PASSWORD.encode())
    source.admin.alter_user_scram_credentials([user])[USER].result(2 * WAIT)
    busy, payments, table = source.topic(2, segment_bytes=1 << 26), source.topic(), compacted(source)
    stamped, group, odd_group = source.topic(message_timestamp_type="LogAppendTime"), fresh(), fresh("grüppe 1")
    for codec in ("zstd", "gzip", "snappy", "lz4"):
        records = [{"value": b"v" * 200, "headers": [("h", b"%d" % n)]} for n in range(20)]
        source.send(busy, records, compression_type=codec)
    source.send(stamped, [b"a", b"b"])
    (deleted,) = source.admin.delete_records([ck.TopicPartition(busy, 0, 7)]).values()
    deleted.result(WAIT)
    unfinished = transact(source, payments, True, False, True, None)
    assert consume(source, group, busy, 30)[-1] == 36
    commit(source, odd_group, payments, 5)

    def write():
        producer, rng = source.producer(enable_idempotence=True), random.Random(1)
        while not stop.wait(0.02):
            for _ in range(20):
                producer.produce(busy, rng.randbytes(300), partition=1)
        assert producer.flush(WAIT) == 0

    words = *login(source, tmp_path, sasl_mechanism="SCRAM-SHA-512"), "--topics", f"{busy},{payments},{table},{stamped}"
    with ThreadPoolExecutor(1) as pool:
        stop = threading.Event()
        writing = pool.submit(write)
        try:
            mirror.start(*words)
            until(lambda: mirror.status(busy).get("groups") and cluster.read(payments), "the first records", 0.3)
            cluster.kill(victim := until(lambda: max(0, cluster.leaders(busy)[1])))
            mirror.kill()
            mirror.start(*words)
            cluster.node(victim).start()
            assert "still grows" in mirror("promote", code=1)
        finally:
            stop.set()
        writing.result()
    with pytest.raises(ck.KafkaException):
        cluster.send(busy, [b"too early"])
    with pytest.raises(quorumlog.QuorumlogError, match="mirror promote"), cluster.native.producer() as producer:
        producer.send(busy, b"too early").result()
    mirror.await_status(payments, lag=3)
    unfinished.abort_transaction(WAIT)
    source.admin.create_partitions([admin.NewPartitions(busy, 3)])[busy].result(WAIT)
    until(lambda: len(source.leaders(busy)) == 3)
    source.send(busy, [b"in a new partition"], 2)
    until(lambda: mirror.status(payments)["partitions"][0]["source_end"] == 16, "the marker", 0.3)

    assert "segment.bytes" in mirror("promote")
    assert mirror.process.wait(WAIT) == 0
    for topic, partition in (busy, 0), (busy, 1), (busy, 2), (stamped, 0):
        assert content(cluster, topic, partition) == content(source, topic, partition) != []
    for topic in payments, table:
        assert_reads_from_any_offset(cluster, topic, content(source, topic))
    assert cluster.native.topics.describe(busy).configs["retention.ms"] == str(1000 * 3600_000)
    assert cluster.native.groups.describe(group).offsets[0].offset == 37
    assert cluster.send(payments, [b"new"])[0].offset() == 16
    assert consume(cluster, odd_group, payments, 4, auto_offset_reset="error") == [8, 9, 10, 16]
    cluster.native.queues.create(queue := fresh(), topic=payments)
    with cluster.native.worker(queue, prefetch=10) as worker:
        assert [job.offset for job in islice(worker, 7)] == [0, 1, 2, 8, 9, 10, 16]


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # aiokafka does not wait for a refused connection to close
def test_a_mirror_that_cannot_start_says_why_and_changes_nothing(source, cluster, mirror, tmp_path):
    free, taken = source.topic(), source.topic(name=cluster.topic())
    for changed, cause in (
        ({"password": PASSWORD + "x"}, "refuses the login"),
        ({"sasl_mechanism": "SCRAM-SHA-256"}, "sasl.mechanism"),
        ({"ssl_truststore_location": ""}, "not trusted"),
        ({"ssl_certificate_location": "", "ssl_key_location": ""}, "security.protocol"),
        ({"security_protocol": "PLAINTEXT"}, "security.protocol"),
        ({}, "exists here"),
    ):
        said = mirror("run", *login(source, tmp_path, **changed), "--topics", f"{free}|{taken}", code=1)
        assert cause in said
        assert PASSWORD not in said
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        assert address in mirror("run", "--from", f"kafka://{address}", code=1)
        assert PASSWORD not in mirror("run", "--from", f"kafka://{USER}:{PASSWORD}@{address}", code=2)
    assert "--allow-open" in mirror("run", *login(source, tmp_path)[:-1], "--topics", free, code=2)
    assert free in mirror("run", *login(source, tmp_path), "--topics", free, "--dry-run")
    assert "no mirror" in mirror("status", code=1)
    gc.collect()


def test_deleted_records_and_a_recreated_source_are_reported(source, cluster, mirror):
    source.send(topic := source.topic(), [b"old"] * 3)
    words = "--from", f"kafka://{source.kafka}", "--topics", topic
    mirror.start(*words)
    mirror.await_status(topic, lag=0, state="following")
    mirror.kill()
    source.send(topic, [b"old"] * 7)
    (deleted,) = source.admin.delete_records([ck.TopicPartition(topic, 0, 8)]).values()
    deleted.result(WAIT)
    assert "is cluster" in mirror("run", "--from", f"kafka://{cluster.kafka}", code=1)
    mirror.start(*words)
    mirror.await_status(topic, lag=0, missed_offsets=5)
    source.admin.delete_topics([topic])[topic].result(WAIT)
    until(lambda: not source.leaders(topic))
    source.send(source.topic(name=topic), [b"new"] * 20)
    assert mirror.process.wait(WAIT) == 1
    assert "created again" in mirror("status", code=1)
    assert "last known lag" in mirror("promote", "--force")
    assert [(one.offset(), one.value()) for one in cluster.read(topic)] == [(8, b"old"), (9, b"old")]


def test_a_standby_takes_over_from_a_lost_quorumlog_cluster(cluster, mirror, tmp_path, monkeypatch):
    monkeypatch.setenv("QUORUMLOG_RETENTION_CHECK_SECONDS", "0.2")
    group, moved = fresh(), cluster.topic()
    (secret := tmp_path / "password").write_text(site.PASSWORD)
    with site.Site(1) as east, cluster.native.consumer(moved, group=group) as member:
        cluster.send(moved, [b"v"])
        until(lambda: member.poll(timeout=1), "the group to consume another topic here")
        table, user = compacted(east), east.user("read topic *", "describe-configs topic *", "describe group *")
        words = "--allow-open", "--from", east.bootstrap, "--source-password-file", secret, "--source-user"
        assert "--source-user" in mirror("run", *words, "nobody", code=1)
        east.native.queues.create(queue := fresh())
        mirror.start(*words, user)
        until(lambda: mirror.status(table), pause=0.3)
        east.native.topics.alter(table, set={"max.message.bytes": 5000})
        transact(east, later := east.topic(), False, True, False)
        with east.native.producer(compression="zstd") as producer:
            producer.send_many(later, [b"v" * 100] * 50)
        commit(east, group, later, 6)
        mirror.await_status(later, groups=1, partitions=[{"partition": 0, "source_end": 62, "copied_end": 62}])
        mirror.await_status(table, lag=0, state="following")
        expected = {topic: content(east, topic) for topic in (table, later)}
    mirror("promote", "--force")
    assert {topic: content(cluster, topic) for topic in expected} == expected
    assert [one.offset for one in cluster.native.groups.describe(group).offsets if one.topic == later] == [6]
    assert cluster.native.topics.describe(table).configs["max.message.bytes"] == "5000"
    assert not mirror.status(queue)
