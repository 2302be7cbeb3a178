"""A stream as other protocols and the operator's tools see it."""

import json
import re

import pytest

import quorumlog
from quorumlog.aio.managing.amqp import Amqp
from quorumlog.cli.main import main
from tests.console.web import Http, console_address
from tests.harness.programs import InProcessProgram
from tests.node.listeners.amqp.site import counts, exactly, listen, pump, refused, send
from tests.node.listeners.kafka.cluster import KafkaCluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]

STREAM = {"x-queue-type": "stream"}


@pytest.fixture(scope="module")
def cluster():
    with KafkaCluster(1) as started:
        yield started


def replay(channel, name, count, start="first"):
    channel.basic_qos(prefetch_count=100)
    exactly(channel, got := listen(channel, name, arguments={"x-stream-offset": start}), count)
    return [(properties.headers["x-stream-offset"], body) for _, properties, body in got]


def test_all_protocols_share_its_offsets(site, cluster):
    channel, client = site.channel(), cluster.native
    name, exchange = site.queue(channel, STREAM), site.exchange(channel, "fanout")
    channel.queue_bind(name, exchange)
    send(channel, name, b"amqp", headers={"x-stream-offset": 99}, expiration="0")
    send(channel, site.queue(channel, {"x-message-ttl": 0, "x-dead-letter-exchange": exchange}), b"dead")
    counts(channel, name, 2)
    cluster.send(name, [b"kafka" * 99] * 2, compression_type="lz4")
    with client.producer(transactional_id=name) as producer:
        for value in b"aborted", b"python", b"aborted":
            with producer.transaction() as transaction:
                producer.send(name, value).result()
                if value == b"aborted":
                    transaction.abort()
    expected = [(0, b"amqp"), (1, b"dead"), (2, b"kafka" * 99), (3, b"kafka" * 99), (6, b"python")]
    assert replay(channel, name, 5) == [(one.offset(), one.value()) for one in cluster.read(name)] == expected
    with client.consumer(name, start="earliest") as consumer:
        assert [(one.offset, one.value) for _, one in zip(expected, consumer, strict=False)] == expected
    assert replay(channel, name, 1, "last") == replay(channel, name, 1, 4) == expected[-1:]

    channel.add_on_cancel_callback((cancelled := []).append)
    client.topics.delete(name)
    pump(channel, lambda: len(cancelled) == 3, "the cancellations")
    assert not client.amqp.publish(exchange, "", b"")
    refused(channel.connection, 404, lambda one: one.queue_declare(name, passive=True))


def test_its_topic_stays_fit_for_it(site, cluster):
    client, name = cluster.native, site.queue(site.channel(), STREAM)
    client.queues.create("attached", topic=name, dead_letters=None)
    for call in (
        lambda: client.topics.add_partitions(name, total=2),
        lambda: client.topics.alter(name, set={"cleanup.policy": "compact"}),
        lambda: client.queues.create(name, topic=name),
        lambda: client.amqp.declare_queue("attached", arguments=STREAM),
        lambda: client.amqp.delete_queue(name),
    ):
        with pytest.raises(quorumlog.QuorumlogError, match="stream"):
            call()
    assert client.topics.alter(name, reset=["retention.ms"]).configs["retention.ms"] == "-1"
    client.queues.delete("attached")
    with pytest.raises(quorumlog.UnknownQueue) as unknown:
        client.queues.purge(name)
    advised = re.search(r"queue create (\S+) --topic", unknown.value.hint)[1]
    client.queues.create(advised, topic=name, dead_letters=None)
    client.queues.delete(advised)


@pytest.mark.sweep(quick=0)
def test_an_operator_lists_deletes_and_restores_it(site, cluster, tmp_path):
    amqp, cli, name = cluster.native.amqp, InProcessProgram(cluster.bootstrap), "shop events"
    api, path = Http(console_address(cluster, 1, "management_address"), "guest:guest"), "queues/%2F/shop%20events"
    api(f"PUT /api/{path}", {"durable": True, "arguments": (arguments := STREAM | {"x-max-age": "7D"})}, 201)
    amqp.bind("amq.fanout", name)
    amqp.publish("amq.fanout", "", b"saved")
    replay(channel := site.channel(), name, 1)
    row = api(f"GET /api/{path}")
    assert [row[key] for key in ("type", "arguments", "messages", "consumers")] == ["stream", arguments, 1, 1]
    assert arguments in [one["arguments"] for one in api("GET /api/definitions")["queues"]]
    api(f"DELETE /api/{path}/contents", status=400)
    api(f"POST /api/{path}/get", {"count": 1, "ackmode": "ack_requeue_true"}, 400)
    (row,) = [one for one in cli.json("queue", "list") if one["amqp_name"] == name]
    assert (row["ready"], row["workers"]) == (1, 1)
    assert "(stream)" in cli.run("queue", "describe", name).stdout
    console, topic = Http(console_address(cluster, 1)), row["topic"]
    for page in "queues", f"queues/{topic}", f"queues/{topic}?tab=details", f"topics/{topic}/consumers":
        assert name in console(f"GET /{page}")

    cli.run("backup", "create", folder := tmp_path / "backup")
    for selection in (), ("--queue", name), ("--queues",):
        cli.run("queue", "delete", name)
        cli.run("backup", "restore", folder, *selection)
        amqp.publish("amq.fanout", "", b"new")
        assert replay(channel, name, 2) == [(0, b"saved"), (1, b"new")]
    cli.run("backup", "restore", folder, "--topic", topic, "--as", "copy")
    assert replay(channel, "copy", 1) == [(0, b"saved")]
    assert [cluster.native.topics.describe(one).configs["retention.ms"] for one in (topic, "copy")] == [
        "604800000",
        "-1",
    ]


def run(cluster, *arguments):
    assert main([*map(str, arguments), "--bootstrap", cluster.bootstrap]) == 0


def test_a_restore_under_other_policies_only_raises_its_retention(site, cluster, tmp_path, capsys):
    client, name = cluster.native, site.queue(site.channel(), STREAM | {"x-max-age": "1s"})
    client.amqp.set_policy(name, name, {"max-age": "1h", "max-length-bytes": 1000})
    run(cluster, "backup", "create", tmp_path)
    run(cluster, "amqp", "set-policy", name, name, '{"max-length-bytes": 2000}')
    assert f"streams, such as {name!r}" in capsys.readouterr().err
    for options, retention_ms in ((), "3600000"), (("--config", "retention.ms=-1"), "-1"):
        client.amqp.delete_queue(name)
        run(cluster, "backup", "restore", tmp_path, "--queue", name, *options)
        configs = client.topics.describe(name).configs
        assert (configs["retention.ms"], configs["retention.bytes"]) == (retention_ms, "2000")
    client.amqp.delete_policy(name)


def test_an_import_never_puts_it_under_a_hidden_policy(site, cluster, tmp_path, monkeypatch):
    async def watched(amqp, *arguments, **options):
        await set_policy(amqp, *arguments, **options)
        applied.append((options["name"], *(one.policy for one in (await amqp.describe()).queues if one.name == name)))

    name, set_policy, applied = site.queue(site.channel(), STREAM), Amqp.set_policy, []
    monkeypatch.setattr(Amqp, "set_policy", watched)
    policies = [
        {"vhost": "/", "name": age, "pattern": name, "priority": priority, "definition": {"max-age": age}}
        for priority, age in enumerate(("1s", "1h"))
    ]
    (file := tmp_path / "definitions.json").write_text(json.dumps({"policies": policies}))
    run(cluster, "amqp", "import", file)
    assert applied == [("1h", "1h"), ("1s", "1h")]
    for policy, _ in applied:
        cluster.native.amqp.delete_policy(policy)


def test_deleting_it_first_moves_the_dead_letters_of_an_attached_queue(site, cluster):
    queues, name = cluster.native.queues, site.queue(channel := site.channel(), STREAM)
    queues.create(dead := site.name(site.queues), max_length=1, dead_letters=None)
    queues.create("following", topic=name, follow_retention=True, dead_letters=dead)
    send(channel, name, b"a", b"b", b"c")
    exactly(channel, listen(channel, "following"), 3)
    channel.basic_nack(3, multiple=True, requeue=False)
    channel.close()
    counts(channel := site.channel(), dead, 1)
    channel.queue_delete(name)
    counts(channel, dead, 3)
