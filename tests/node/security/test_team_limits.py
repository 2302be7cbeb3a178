"""Limits of prefixes, virtual hosts and users, over each protocol."""

import json
from contextlib import suppress

import confluent_kafka as ck
import pika
import pytest
from confluent_kafka.admin import NewPartitions, NewTopic

from quorumlog import DeliveryFailed, LimitExceeded
from quorumlog.cli.main import main
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.batches import batch_of, produce_fields
from tests.node.listeners.kafka.cluster import fresh
from tests.node.listeners.kafka.wire import Wire
from tests.node.security.site import PASSWORD

pytestmark = [pytest.mark.slow, pytest.mark.processes]

POLICY_VIOLATION = 44


@pytest.fixture
def run(site, monkeypatch):
    monkeypatch.setenv("QUORUMLOG_PASSWORD", PASSWORD)
    monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", site.bootstrap)

    def run(command, user="admin"):
        monkeypatch.setenv("QUORUMLOG_USER", user)
        return main(command.split())

    return run


def counts(site, team):
    return {one.name: one.count for one in site.native.limits.teams() if one.team == team}


def closed(pattern):
    return pytest.raises(pika.exceptions.ChannelClosedByBroker, match=f"406.*{pattern}")


def test_every_way_to_create_counts_toward_a_prefix(site):
    client = site.native
    client.limits.set(prefix="shop.*", partitions=3, queues=2)
    client.limits.set(prefix="shop.orders", partitions=100)
    client.topics.create("shop.orders", partitions=1)
    client.queues.create("shop.jobs", partitions=1)
    client.queues.create("shopping", partitions=1)
    for create in (
        lambda: client.topics.create("shop.more"),
        lambda: client.topics.add_partitions("shop.orders", total=2),
        lambda: client.queues.create("shop.attached", topic="shop.orders", dead_letters="shop.jobs.dead"),
        lambda: client.queues.alter("shopping", dead_letters="shop.dead"),
    ):
        with pytest.raises(LimitExceeded, match="limit set --prefix shop"):
            create()
    futures = site.admin.create_topics([NewTopic("shop.more", 1)])
    for future in (futures | site.admin.create_partitions([NewPartitions("shop.orders", 2)])).values():
        with pytest.raises(ck.KafkaException, match="POLICY_VIOLATION"):
            future.result()
    with site.amqp("admin") as connection:
        for exclusive in False, True:
            with closed("--prefix"):
                connection.channel().queue_declare("shop.stored under a hash", exclusive=exclusive)
    assert counts(site, "shop.") == {"partitions": 3, "queues": 2}
    client.topics.delete("shop.orders")
    client.topics.create("shop.more", partitions=1)


def test_a_full_virtual_host_can_consume_and_dead_letter(site, run):
    assert run("amqp create-vhost bank") == run("limit set --vhost bank --queues 3 --stored-bytes 10kB") == 0
    site.native.limits.set(prefix="amqp.", partitions=1)  # not the name that the team gave its queues
    with site.amqp("admin", vhost="bank") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("jobs", arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
        channel.queue_declare("dead")
        channel.queue_declare("", exclusive=True)
        with closed("--vhost bank --queues"):
            connection.channel().queue_declare("", exclusive=True)
        channel.basic_publish("", "jobs", bytes(10_000))
        with pytest.raises(pika.exceptions.NackError):
            channel.basic_publish("", "jobs", b"more")
        (unconfirmed := connection.channel()).basic_publish("", "jobs", b"more")
        with closed("--stored-bytes"):
            until(lambda: not unconfirmed.queue_declare("jobs", passive=True))
        channel.basic_reject(channel.basic_get("jobs")[0].delivery_tag, requeue=False)
        until(lambda: channel.basic_get("dead", auto_ack=True)[0])
        until(lambda: counts(site, "bank")["stored_bytes"] == 0)
        channel.basic_publish("", "jobs", b"more")


def test_a_full_prefix_can_delete_and_its_producer_goes_on(site):
    client = site.native
    client.limits.set(prefix="logs.", stored_bytes=1000)
    client.topics.create("logs.all", partitions=1)
    client.topics.create("logs.keyed", partitions=1, configs={"cleanup.policy": "compact"})
    producer = client.producer()
    producer.send("logs.keyed", b"first", key="k").result(WAIT)
    producer.send("logs.all", bytes(1000)).result(WAIT)
    for options in {}, {"delay": 60}:
        with pytest.raises(DeliveryFailed, match="--stored-bytes"):
            producer.send("logs.keyed", b"more", key="k", **options).result(WAIT)
    with site.kafka_login("admin") as wire:
        response = wire.call("Produce", 9, **produce_fields("logs.all", batch_of(b"more")))
    assert response["responses"][0]["partition_responses"][0]["error_code"] == POLICY_VIOLATION
    producer.send(site.topic(), b"another team").result(WAIT)
    producer.send("logs.keyed", None, key="k").result(WAIT)
    client.topics.delete("logs.all")
    assert producer.send("logs.keyed", b"again", key="k").result(WAIT).offset == 2
    with suppress(DeliveryFailed):
        producer.close()


def test_server_named_queues_count_toward_their_makers_prefix(site):
    for prefix in "rpc.", "read.":
        site.native.limits.set(prefix=prefix, queues=2)
    with site.amqp(site.user("all topic rpc.*", "read topic read.*")) as leaking, site.amqp("admin") as other:
        for connection in leaking, other, leaking, other:
            connection.channel().queue_declare("", exclusive=True)
        with closed("--prefix rpc. --queues"):
            leaking.channel().queue_declare("", exclusive=True)
        assert [counts(site, prefix)["queues"] for prefix in ("rpc.", "read.")] == [2, 0]
    until(lambda: counts(site, "rpc.")["queues"] == 0)


@pytest.mark.parametrize("to", [None, "elsewhere"])
def test_a_full_team_can_redrive(site, to):
    client, name = site.native, fresh()
    client.queues.create(name, partitions=1, ttl="1ms")
    client.queues.create(name + "elsewhere", partitions=1)
    with client.producer() as producer:
        producer.send(name, bytes(10_000))
    until(lambda: client.queues.peek(name + ".dead"))
    client.queues.alter(name, ttl="1h")
    client.limits.set(prefix=name, stored_bytes=5000)
    until(lambda: counts(site, name)["stored_bytes"] > 5000)
    client.queues.redrive(name, to=to and name + to)
    assert len(client.queues.peek(name + (to or ""))) == 1


def test_deleting_records_and_purging_free_space(site):
    client = site.native
    client.topics.create("old.log", partitions=1)
    client.queues.create("old.jobs", partitions=1)
    with client.producer() as producer:
        for name in "old.log", "old.jobs":
            producer.send(name, bytes(10_000))
    client.limits.set(prefix="old.", stored_bytes=5000)
    until(lambda: counts(site, "old.")["stored_bytes"] // 10_000 == 2)
    client.topics.delete_records("old.log", before={0: 1})
    client.queues.purge("old.jobs")
    until(lambda: counts(site, "old.")["stored_bytes"] == 0)


def test_all_protocols_share_a_users_connections(site):
    user, topic = site.user("all topic"), site.topic()
    with site.amqp(user) as amqp, site.kafka_login(user):
        site.native.limits.set(user=user, connections=3)
        for _ in range(3):  # a closed one is free at once
            site.client(user).close()
        with site.client(user) as client:
            with pytest.raises(LimitExceeded, match=f"--for-user {user} --connections"):
                site.client(user)
            with pytest.raises(pika.exceptions.AMQPConnectionError, match=r"530.*limit of 3"):
                site.amqp(user)
            with Wire(site.kafka) as wire:
                wire.call("SaslHandshake", 1, mechanism="PLAIN")
                refusal = wire.call("SaslAuthenticate", 2, auth_bytes=f"\0{user}\0{PASSWORD}".encode())
            assert "limit of 3" in refusal["error_message"]
            with client.producer() as producer:
                producer.send(topic, b"shares the first connection").result(WAIT)
            assert counts(site, user) == {"connections": 3}
            site.client("admin").close()
            client.topics.delete(topic)
            amqp.channel()
        site.amqp(user).close()


def test_a_limit_for_an_unknown_name_is_set_with_a_warning(site, run, capsys):
    site.native.amqp.create_vhost(vhost := fresh("vhost"))
    operator = site.user("alter cluster")
    for flag, limit, known in (
        ("--vhost", "queues", [vhost, "/"]),
        ("--for-user", "connections", [operator, "ANONYMOUS"]),
    ):
        for name in *known, fresh():
            assert run(f"limit set {flag} {name} --{limit} 1000", operator) == 0
            assert ("warning" in capsys.readouterr().err) == (name not in known)
            assert limit in counts(site, name)
            assert run(f"limit delete {flag} {name}") == 0


def test_an_administrator_can_lift_its_own_limit(site, run, capsys):
    user, topic = site.user("all cluster", "all topic", "all group"), site.topic()
    site.native.queues.create("limited", partitions=1)
    with site.kafka_login(user):
        assert run(f"limit set --for-user {user} --connections 1 --output json") == 0
        listed = json.loads(capsys.readouterr().out)
        assert {"scope": "user", "team": user, "name": "connections", "maximum": 1, "count": 1} in listed
        refused = pytest.raises(LimitExceeded, match="--connections")
        with site.client(user) as client, refused, client.producer() as producer:
            producer.send(topic, b"refused")
        for command in "user list", f"consume {topic}", f"consume {topic} --group g", "work limited -- true":
            assert run(command, user) == 1
            assert "--connections" in capsys.readouterr().err
        assert run(f"limit delete --for-user {user}", user) == run("user list", user) == 0


@pytest.mark.parametrize(
    ("flags", "hint"),
    [
        ("--connections 5", "--for-user"),
        ("--prefix a --topics 5", "leave out --prefix"),
        ("--prefix /shop/* --queues 5", "--vhost"),
        ("--prefix a*b --queues 5", "wildcards"),
    ],
)
def test_a_limit_that_could_not_apply_is_refused(run, capsys, flags, hint):
    assert run(f"limit set {flags}") != 0
    assert hint in capsys.readouterr().err
