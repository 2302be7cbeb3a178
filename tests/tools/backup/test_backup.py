"""One cluster with every kind of data is backed up while it changes, and restored into a cluster of another size."""

import json
import shutil
from contextlib import ExitStack
from types import SimpleNamespace

import confluent_kafka as kafka
import pika
import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.tools.backup import create, restore
from quorumlog.tools.backup.folder import Folder
from quorumlog.tools.backup.remote import Remote
from quorumlog.tools.backup.rotation import Rotation
from quorumlog.tools.backup.upkeep import prune
from tests.harness.cluster import Cluster
from tests.harness.waiting import until
from tests.tools.backup.backups import backup, before_call, fail, records, values

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CONFIGS = {
    "plain": {"message.timestamp.type": "LogAppendTime", "min.insync.replicas": "2"},
    "keyed": {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"},
    **{name: {} for name in ("left", "right", "orders", "emptied", "again")},
}


def fill(cluster, client):
    for name, configs in {**CONFIGS, "doomed": {}}.items():
        client.topics.create(name, partitions=2 if name == "plain" else 1, configs=configs)
    client.queues.create("jobs")
    client.queues.create("billing", topic="orders")
    with client.producer() as producer:
        for number in range(60):
            producer.send("plain", f"v{number}", partition=number % 2, headers={"n": b"1"})
            producer.send("keyed", f"v{number}", key=f"k{min(number, 3)}")
            if number % 6 == 5:
                producer.flush()
        for name in ("jobs", "orders", "emptied", "again"):
            for value in ("leased", "acked", "dead", "waiting"):
                producer.send(name, value)
        handle = producer.send("jobs", "later", delay="1h").result().handle
        assert client.cancel(producer.send("jobs", "never", delay="1h").result().handle)
        producer.prepare("emptied", "half", checker="shop", check_after="100ms")
    client.schedules.put("yearly", "again", "gone", cron="0 3 29 2 *")
    client.schedules.put("leap", "left", "report", cron="0 3 29 2 *")
    for name in ("jobs", "billing"):
        with client.worker(name, prefetch=4) as worker:
            worker.get()
            worker.get().ack()
            worker.get().reject()
        until(lambda name=name: len(client.queues.peek(name)) == 2, "the dead letter is stored")
    client.topics.delete_records("plain", before={0: 7})
    client.topics.delete_records("emptied", before="latest")
    with pika.BlockingConnection(pika.URLParameters(cluster.amqp_urls[0])) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.exchange_declare("events", "topic", durable=True)
        channel.queue_declare("all events", durable=True)
        channel.queue_bind("all events", "events", "a.#")
        channel.basic_publish("events", "a.b", b"before")
        channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        channel.queue_declare("closed", durable=True)
        channel.queue_bind("closed", "later")
        client.amqp.set_policy("close", "^closed$|^amq.match", {"max-length": 0, "overflow": "reject-publish"})
        client.amqp.create_vhost("quorums", default_queue_type="quorum", description="safe", tags=["eu"])
        for delay in 1, 86_400_000:  # the first one is due, and waits for room
            channel.basic_publish("later", "", b"delayed", pika.BasicProperties(headers={"x-delay": delay}))
    until(lambda: len(records(client, "keyed")) == 4, "it is compacted")
    assert all(client.lookup("keyed", ["k0"]))
    return handle


def kafka_consumer(cluster):
    return kafka.Consumer({"bootstrap.servers": cluster.kafka_bootstrap, "group.id": "k", "enable.auto.commit": False})


@pytest.fixture(scope="module", autouse=True)
def frequent_cleanup():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUORUMLOG_RETENTION_CHECK_SECONDS", "0.2")
        yield


@pytest.fixture(scope="module")
def saved(tmp_path_factory, frequent_cleanup):
    folder = tmp_path_factory.mktemp("backups") / "prod"
    with Cluster() as cluster, cluster.connect() as client, ExitStack() as stack:
        patch, handle = stack.enter_context(pytest.MonkeyPatch.context()), fill(cluster, client)
        before_call(patch, create.BackupRun, "_attempt", fail)
        assert backup("create", folder, cluster) == backup("verify", folder) == 1
        early = {path: path.stat().st_ino for path in folder.glob("*/*/*")}
        before_call(patch, create.BackupRun, "_save_tail", lambda: cluster.kill_leader("plain"))
        assert backup("create", folder, cluster) == 0
        assert early
        assert early == {path: path.stat().st_ino for path in early}

        client.topics.delete("again")
        client.topics.create("again", partitions=1)
        plain, closed, unfinished = (
            stack.enter_context(client.producer(transactional_id=name)) for name in (None, "closed", "open")
        )
        plain.send("again", "new").result()
        plain.send("plain", "second backup", partition=0).result()
        client.groups.reset("native", "plain", to={0: 30, 1: 30})
        consumer = kafka_consumer(cluster)
        consumer.commit(offsets=[kafka.TopicPartition("keyed", 0, 2, "note", 99)], asynchronous=False)
        consumer.close()

        def transact(value):
            with closed.transaction() as transaction:
                closed.send("left", value).result()
                closed.send("right", value).result()
                if value == "aborted":
                    transaction.abort()

        transact("aborted")
        transact("committed")
        stack.enter_context(unfinished.transaction())
        unfinished.send("left", "open").result()
        plain.send("left", "after").result()

        def meanwhile():
            plain.send("right", "tail").result()
            transact("split")  # the backup already has the end of "left"

        patch.setattr("quorumlog.tools.backup.remote.PARALLEL", 1)
        before_call(patch, create.BackupRun, "_save_tail", meanwhile, lambda one: one.topic.name == "right")
        before_call(patch, create.BackupRun, "_save_state", lambda: client.topics.delete("doomed"))
        assert backup("create", folder, cluster) == 0
        expected = {name: records(client, name) for name in ("plain", "keyed", "orders", "again")}
    return SimpleNamespace(folder=folder, handle=handle, records=expected)


@pytest.fixture(scope="module")
def cluster(saved):
    """The first restore is interrupted, and the second loses its node."""
    with Cluster(1) as cluster, pytest.MonkeyPatch.context() as patch:

        def midway(count):
            return lambda partition, request: partition.topic.name == "plain" and request.imported >= count

        patch.setattr(restore, "REQUEST_ITEMS", 2)
        before_call(patch, Remote, "import_log", fail, midway(4))
        assert backup("restore", saved.folder, cluster) == 1
        with cluster.connect() as client, pytest.raises(quorumlog.QuorumlogError, match="being restored"):
            client.offsets("plain", timeout=1)
        before_call(patch, Remote, "import_log", lambda: cluster.restart(1), midway(8))
        assert backup("restore", saved.folder, cluster) == 0
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.connect() as connected:
        yield connected


def test_records_keep_their_offsets_and_timestamps(saved, client):
    assert {name: records(client, name) for name in saved.records} == saved.records
    assert [record.offset for record in saved.records["keyed"]] == [0, 1, 2, 59]
    looked_up = client.lookup("keyed", ["k0", "k1", "k2", "k3"])
    assert [one._replace(leader_epoch=0) for one in looked_up] == saved.records["keyed"]
    assert values(client, "again") == [b"new"]
    assert client.offsets("plain", at="earliest") == {0: 7, 1: 0}
    assert client.offsets("emptied", at="earliest") == {0: 4}
    topics = {topic.name: topic for topic in client.topics.list()}
    assert "doomed" not in topics
    assert topics["plain"].configs == CONFIGS["plain"] | {"min.insync.replicas": "1"}


def test_transactions_are_atomic_and_none_stays_open(client):
    assert b"split" in values(client, "right", isolation="read_uncommitted")
    assert values(client, "right") == [b"committed", b"tail"]
    with client.producer(transactional_id="open") as producer, producer.transaction():
        producer.send("left", "new")
    until(lambda: values(client, "left") == [b"committed", b"after", b"new"], "it is visible")


def test_groups_continue(cluster, client):
    assert values(client, "plain", group="native") == [b"second backup"]
    consumer = kafka_consumer(cluster)
    assert consumer.committed([kafka.TopicPartition("keyed", 0)], 30)[0].metadata == "note"
    consumer.assign([kafka.TopicPartition("keyed", 0)])
    assert [message.offset() for message in consumer.consume(2, 30)] == [2, 59]
    consumer.close()


@pytest.mark.parametrize("name", ["jobs", "billing"])
def test_queues_keep_acks_and_dead_letters(client, name):
    assert [record.value for record in client.queues.peek(name)] == [b"leased", b"waiting"]
    assert client.queues.redrive(name) == 1
    with client.worker(name, prefetch=4) as worker:
        assert {worker.get().value for _ in range(3)} == {b"leased", b"waiting", b"dead"}


def test_timers_are_pending(saved, client):
    assert [schedule.name for schedule in client.schedules.list()] == ["leap"]
    assert client.queues.describe("jobs").delayed == 1
    assert client.cancel(saved.handle)
    with client.checker("shop", lambda _: True):
        until(lambda: values(client, "emptied") == [b"half"], "the half message is sent")


def test_amqp_routes_as_before(cluster):
    with pika.BlockingConnection(pika.URLParameters(cluster.amqp_urls[0])) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("events", "a.c", b"after")
        messages = channel.consume("all events", inactivity_timeout=30)
        assert [next(messages)[2] for _ in range(2)] == [b"before", b"after"]


def test_policies_and_the_messages_of_a_delayed_exchange_are_back(client):
    topology = client.amqp.describe()
    assert [one.name for one in (*topology.queues, *topology.exchanges) if one.policy] == ["closed", "amq.match"]
    assert topology.default_queue_types["quorums"] == "quorum"
    assert (topology.vhost_descriptions, topology.vhost_tags) == ({"quorums": "safe"}, {"quorums": ["eu"]})
    assert client.amqp.delete_policy("close")
    until(lambda: [one.value for one in client.queues.peek("closed")] == [b"delayed"], "the due one arrives")
    assert client.queues.describe("amq.delayed.later").delayed == 1


def test_nothing_is_overwritten(saved, cluster, tmp_path, capsys):
    (tmp_path / "notes.txt").touch()
    for verb, folder, cause in (
        ("restore", saved.folder, "already has topic 'again'"),
        ("restore", saved.folder, "has finished"),
        ("create", saved.folder, "of another cluster"),
        ("create", tmp_path, "neither empty nor a backup"),
        ("restore", tmp_path, "no complete backup"),
        ("restore", tmp_path / "nothing", "No such file"),
    ):
        assert backup(verb, folder, cluster) == 1
        assert cause in capsys.readouterr().err
    with Folder(saved.folder).locked(write=False):
        assert backup("create", saved.folder, cluster) == 1
    assert "another backup command" in capsys.readouterr().err


def test_a_topic_is_copied_beside_a_running_transaction(saved, cluster, client, tmp_path, monkeypatch, capsys):
    def copy(name, new_name):
        return backup("restore", saved.folder, cluster, "--topic", name, "--as", new_name)

    monkeypatch.setattr(restore, "REQUEST_ITEMS", 2)
    before_call(monkeypatch, Remote, "import_log", fail, lambda _, request: request.imported >= 4)
    with client.producer(transactional_id="closed") as producer, producer.transaction():
        assert copy("left", "left-2") == 1
        assert copy("keyed", "keyed-2") == 0
        producer.send("keyed-2", "new", key="new").result()
        assert backup("create", tmp_path, cluster) == 0
        assert "left-2" not in {topic.name for topic in Folder(tmp_path).load().contents.cluster.topics}
        for names, cause in (
            (("right", "left-2"), "--number 2"),
            (("right", "plain"), "--as"),
            (("right", "a b"), "name"),
            (("plainn", "x"), "'plain'"),
        ):
            capsys.readouterr()
            assert copy(*names) == 1
            assert cause in capsys.readouterr().err
        assert copy("left", "left-2") == 0
        producer.send("left-2", "new")
    until(lambda: values(client, "left-2") == [b"committed", b"after", b"new"], "it is visible")
    assert [one[1:] for one in records(client, "keyed-2")[:4]] == [one[1:] for one in saved.records["keyed"]]
    for name in ("left-2", "keyed-2"):
        client.topics.delete(name)


@pytest.mark.parametrize(("name", "delayed"), [("jobs", 1), ("billing", 0)])
def test_a_copy_of_a_queue_has_its_acks_and_its_own_dead_letters(saved, cluster, client, name, delayed):
    copy = f"{name}-2"
    assert backup("restore", saved.folder, cluster, "--queue", name, "--as", copy) == 0
    assert [record.value for record in client.queues.peek(copy)] == [b"leased", b"waiting"]
    assert client.queues.describe(copy).delayed == delayed
    with client.worker(copy) as worker:
        worker.get().reject()
    until(lambda: len(client.queues.peek(copy)) == len(client.queues.peek(f"{copy}.dead")) == 1, "it has died")
    assert client.queues.redrive(copy) == 1


def test_deleted_topics_and_queues_come_back(saved, cluster, client, capsys):
    for name in ("jobs", "jobs.dead"):
        client.queues.delete(name)
    for name in ("orders", "plain"):
        client.topics.delete(name)
    with client.consumer("again", group="native", start="earliest") as consumer:
        next(iter(consumer))
        assert backup("restore", saved.folder, cluster, "--topic", "plain") == 1
        assert "--skip-offsets" in capsys.readouterr().err
        assert backup("restore", saved.folder, cluster, "--topic", "plain", "--skip-offsets") == 0
        client.topics.delete("plain")
    for option in ("--queue=jobs", "--topic=orders", "--topic=plain"):
        assert backup("restore", saved.folder, cluster, option) == 0
    for name in ("jobs", "billing"):
        assert [record.value for record in client.queues.peek(name)] == [b"leased", b"waiting"]
    assert client.queues.redrive("jobs") == 1
    assert values(client, "plain", group="native") == [b"second backup"]


def test_keep_spares_the_backup_of_an_unfinished_restore(cluster, client, tmp_path, monkeypatch, capsys):
    client.topics.create("spared")
    with client.producer() as producer:
        producer.send("spared", "only in backup 1")
    assert backup("create", tmp_path, cluster) == 0
    assert backup("restore", tmp_path, cluster) == 1
    assert "has finished" not in capsys.readouterr().err, "it is the original"
    client.topics.delete("spared")
    before_call(monkeypatch, Remote, "import_log", fail)
    assert backup("restore", tmp_path, cluster, "--topic=spared") == 1
    for _ in range(2):
        assert backup("create", tmp_path, cluster, "--keep=1") == 0
    assert Folder(tmp_path).numbers() == [1, 3]
    assert backup("restore", tmp_path, cluster, "--topic=spared", "--number=1", "-c", "retention.ms=86400000") == 0
    assert "1 day" in capsys.readouterr().err
    assert values(client, "spared") == [b"only in backup 1"]
    capsys.readouterr()
    assert backup("create", tmp_path, cluster, "--keep=2", "--dry-run", "--output=json") == 0
    assert [one["number"] for one in json.loads(capsys.readouterr().out)["deleted"]] == [1]
    assert Folder(tmp_path).numbers() == [1, 3]
    assert backup("create", tmp_path, cluster, "--keep=1") == 0
    assert Folder(tmp_path).numbers() == [4]
    client.topics.delete("spared")


@pytest.mark.sweep(quick=0)
def test_an_amqp_queue_gets_its_bindings_back_but_a_copy_gets_none(cluster, client, tmp_path):
    client.amqp.create_vhost("shop")
    parameters = pika.URLParameters(cluster.amqp_urls[0])
    parameters.virtual_host = "shop"
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.exchange_declare("news", "fanout", durable=True)
        channel.queue_declare("mail", durable=True, arguments={"x-max-length": 9})
        channel.queue_bind("mail", "news")
        for name in ("soon", "later"):
            channel.exchange_declare(name, "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
            channel.queue_bind("mail", name)
        client.amqp.set_policy("then", "mail", {"max-length": 1}, vhost="shop")
        channel.basic_publish("news", "", b"before")
        assert backup("create", tmp_path, cluster) == 0
        channel.queue_delete("mail")
    client.amqp.delete_vhost("shop")
    for name in ("old mail", "mail"):
        assert backup("restore", tmp_path, cluster, "--queue", "mail", "--vhost", "shop", "--as", name) == 0
        client.amqp.set_policy("now", "^mail", {"max-length": 5}, vhost="shop")
    policies = {one.name: one.policy for one in client.amqp.describe().queues if one.vhost == "shop"}
    assert policies == {"old mail": None, "mail": "now"}
    with pika.BlockingConnection(parameters) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("news", "", b"routed")
        for name, second in (("mail", b"routed"), ("old mail", b"direct")):
            channel.queue_declare(name, durable=True, arguments={"x-max-length": 9})
            channel.basic_publish("", name, b"direct")
            messages = connection.channel().consume(name, inactivity_timeout=30)
            assert [next(messages)[2] for _ in range(2)] == [b"before", second]


def test_a_copy_keeps_old_messages_and_sends_none_to_a_live_exchange(cluster, client, tmp_path):
    arguments = {"x-message-ttl": 3_600_000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "live"}
    client.topics.create("march", partitions=1, configs={"retention.ms": "3600000"})
    with pika.BlockingConnection(pika.URLParameters(cluster.amqp_urls[0])) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("live", durable=True)
        channel.queue_declare("aged", durable=True, arguments=arguments)
        for body, expiration in (b"first", None), (b"expired behind it", "1"):
            channel.basic_publish("", "aged", body, pika.BasicProperties(expiration=expiration))
        assert backup("create", tmp_path, cluster) == 0
        client.amqp.set_policy("strict", "^aged-2", {"message-ttl": 0, "max-length": 0, "dead-letter-exchange": ""})
        assert backup("restore", tmp_path, cluster, "--queue", "aged", "--as", "aged-2") == 0
        channel.queue_declare("aged-2", durable=True, arguments=arguments)
        messages = channel.consume("aged-2", inactivity_timeout=30)
        assert [next(messages)[2] for _ in range(2)] == [b"first", b"expired behind it"]
        channel.basic_nack(0, multiple=True, requeue=False)
    until(lambda: not client.queues.peek("aged-2"), "they are settled")
    assert not client.queues.peek("live")
    for name, options, retention in ("march-2", (), "-1"), ("march-3", ("-c", "retention.ms=5000"), "5000"):
        assert backup("restore", tmp_path, cluster, "--topic", "march", "--as", name, *options) == 0
        assert client.topics.describe(name).configs["retention.ms"] == retention


@pytest.mark.sweep(quick=0)
def test_a_copy_keeps_pending_dead_letters_and_outlives_its_first_consumer(cluster, client, tmp_path):
    stuck = {"x-dead-letter-exchange": "missing", "x-dead-letter-strategy": "at-least-once"}
    with pika.BlockingConnection(pika.URLParameters(cluster.amqp_urls[0])) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("stuck", durable=True, auto_delete=True, arguments=stuck)
        channel.basic_publish("", "stuck", b"rejected")
        channel.basic_reject(channel.basic_get("stuck")[0].delivery_tag, requeue=False)
        until(lambda: client.activity.queues("stuck")[0].problem, "it waits for its route")
        assert backup("create", tmp_path, cluster) == 0
        assert backup("restore", tmp_path, cluster, "--queue", "stuck", "--as", "stuck-2") == 0
        for _ in range(2):
            with connection.channel() as reader:
                assert next(reader.consume("stuck-2", inactivity_timeout=30))[2] == b"rejected"
            connection.sleep(1)


def test_damage_to_any_file_is_found(saved, tmp_path, capsys):
    assert not any(path.stat().st_mode & 0o077 for path in (saved.folder, *saved.folder.rglob("*")))
    folder = shutil.copytree(saved.folder, tmp_path / "copy")
    assert backup("verify", folder, None, "--number", "1") == 0
    prune(Folder(folder), 1)
    for number, path in enumerate(sorted(folder.rglob("*.pb"))):
        data = path.read_bytes()
        path.unlink()
        if data and number % 3:
            path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]) * (number % 2))
        with pytest.raises(quorumlog.QuorumlogError, match=path.name):
            restore.verify(Folder(folder), Folder(folder).load(), lambda *_: None)
        path.write_bytes(data)
    assert backup("verify", folder) == 0
    for text, cause in (("{", "damaged"), ('{"format": 2}', "format 2"), ('{"format": 1, "contents": "../x"}', "name")):
        (folder / "backup-000002.json").write_text(text)
        assert backup("verify", folder) == 1
        assert cause in capsys.readouterr().err


def test_create_repairs_the_files_that_it_reuses_and_doctor_learns_of_it(cluster, client, tmp_path, capsys):
    def doctor():
        capsys.readouterr()
        main(["doctor", "-b", cluster.bootstrap, "--output", "json"])
        return json.loads(capsys.readouterr().out)

    assert backup("create", tmp_path, cluster) == 0
    for path in tmp_path.glob(f"*/{client.topics.describe('right').topic_id.hex()}*/*"):
        path.write_bytes(bytes(path.stat().st_size))
    assert backup("create", tmp_path, cluster, "--no-verify", "--keep", "1") == 2
    assert backup("create", tmp_path, cluster, "--no-verify") == 0
    assert (backup("verify", tmp_path), doctor()["last_backup"]["number"]) == (1, 1)
    assert backup("create", tmp_path, cluster, "--keep", "2", "--warn-after", "1ms") == 0
    assert (backup("list", tmp_path, None, "--verify"), Folder(tmp_path).numbers()) == (0, [2, 3])
    assert [one["severity"] for one in doctor()["findings"] if one["subject"] == "backup"] == ["WARNING"]


@pytest.mark.sweep(quick=0)
def test_verify_all_repairs_what_the_rotation_has_not_reached(cluster, client, tmp_path, monkeypatch):
    assert backup("create", tmp_path, cluster) == 0
    for path in tmp_path.glob(f"*/{client.topics.describe('right').topic_id.hex()}*/*"):
        path.write_bytes(bytes(path.stat().st_size))
    monkeypatch.setattr(Rotation, "advance", lambda *_: set())
    assert (backup("create", tmp_path, cluster), backup("verify", tmp_path)) == (0, 1)
    assert backup("create", tmp_path, cluster, "--verify-all", "--no-verify") == 2
    assert backup("create", tmp_path, cluster, "--verify-all") == 0
    assert backup("list", tmp_path, None, "--verify") == 0


def test_a_restored_cluster_with_users_is_restored_into_a_larger_one(
    saved, cluster, client, tmp_path, capsys, monkeypatch
):
    """Must run last: it turns permissions on."""
    assert backup("create", tmp_path, cluster) == 0
    client.topics.delete("again")
    client.topics.create("again")
    client.quotas.set("reader", requests=500)
    client.limits.set(topics=3)
    client.limits.set(vhost="/", partitions=1, stored_bytes=1)
    client.users.create("root", "root's secret")
    client.users.create("reader", "reader's secret")
    with monkeypatch.context() as login:
        login.setenv("QUORUMLOG_PASSWORD", "root's secret")
        assert main(["acl", "enable", "--admin", "root", "--user", "root", "-b", cluster.bootstrap]) == 0
        login.setenv("QUORUMLOG_PASSWORD", "reader's secret")
        assert backup("create", tmp_path, cluster, "--user", "reader") == 1
        capsys.readouterr()
        login.setenv("QUORUMLOG_PASSWORD", "root's secret")
        assert backup("create", tmp_path, cluster, "--user", "root", "--keep", "1", "--output", "json") == 0
    output = capsys.readouterr()
    assert "'again' was deleted and created again" in output.err
    assert json.loads(output.out)["copied_bytes"] == 0

    with Cluster() as larger:
        path = max(tmp_path.glob("*/*/*"))
        hidden = path.rename(tmp_path / "hidden")
        assert backup("restore", tmp_path, larger) == 1
        with larger.connect() as anonymous:
            assert anonymous.topics.list() == []
        hidden.rename(path)
        assert backup("restore", tmp_path, larger, "--replicas", "3") == 0
        with quorumlog.connect(larger.bootstrap, user="root", password="root's secret") as root:
            assert root.acls.enabled()
            assert [(quota.user, quota.requests) for quota in root.quotas.list()] == [("reader", 500)]
            assert {limit.name: limit.maximum for limit in root.limits.list()}["topics"] == 3
            assert [(one.name, one.maximum) for one in root.limits.teams()] == [("partitions", 1), ("stored_bytes", 1)]
            assert records(root, "keyed") == saved.records["keyed"]
            assert values(root, "right") == [b"committed", b"tail"]

            root.users.delete("reader")
            root.limits.set(topics=100)
            root.limits.set(vhost="/", partitions=100)
            monkeypatch.setenv("QUORUMLOG_PASSWORD", "root's secret")
            assert backup("restore", tmp_path, larger, "--user", "root", "--topic", "right", "--as", "copy") == 0
            assert values(root, "copy") == [b"committed", b"tail"]
            assert (root.acls.enabled(), len(root.users.list())) == (True, 1)
            assert {limit.name: limit.maximum for limit in root.limits.list()}["topics"] == 100
