"""`quorumlog bridge rocketmq` with TLS and logins, on a real node with permissions on."""

import asyncio
import gzip
import hmac
import os
import queue
import subprocess
import sys
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pika
import pytest

from quorumlog import aio
from quorumlog.aio.cluster import Deadline
from quorumlog.cli.main import main
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.tools.bridges.rocketmq.background import Background
from quorumlog.tools.bridges.rocketmq.fields import from_ms
from quorumlog.tools.bridges.rocketmq.messages import to_record
from quorumlog.tools.bridges.rocketmq.service import METHODS, SERVICE
from quorumlog.tools.bridges.rocketmq.subscriptions import Subscriptions, queue_of
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.security.site import PASSWORD, Site
from tests.tools.bridges import bridge_metrics

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Bridge:
    def __init__(self, stack, folder):
        self.site = stack.enter_context(Site(1))
        self.reader = self.site.user("read topic shared*", "read group shared*")
        self.leaver = self.site.user()
        self.users, self.tls = folder / "users", folder / "pki/node-1"
        self.allow("admin", self.reader, self.leaver, "stranger")
        assert main(["cert", str(folder / "pki"), "--node", "1=127.0.0.1"]) == 0
        command = [sys.executable, "-m", "quorumlog", "bridge", "rocketmq", "-b", self.site.bootstrap]
        command += ["--listen", "127.0.0.1:0", "--listen-tls", self.tls, "--users", self.users, bridge_metrics.OPTION]
        self.log = folder / "log"
        log = stack.enter_context((folder / "log").open("w"))
        self.process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True))
        stack.callback(self.process.terminate)
        self.address = self.process.stdout.readline().removeprefix("ready ").strip()
        assert self.address, (folder / "log").read_text()
        trust = grpc.ssl_channel_credentials((self.tls / "ca.crt").read_bytes())
        options = [("grpc.max_receive_message_length", -1)]
        self.channel = stack.enter_context(grpc.secure_channel(self.address, trust, options))

    def allow(self, *users):
        (new := self.users.with_suffix(".new")).write_text("".join(f"{user}:{PASSWORD}\n" for user in users), "utf-8")
        new.rename(self.users)


class Client:
    """Makes bare calls for one topic, and a group of the same name."""

    def __init__(self, bridge, name, user="admin", secret=PASSWORD):
        self.channel, self.name = bridge.channel, name
        self.topic = self.group = mq.Name(text=name)
        self.queue = queue_of(name, name)
        now = f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
        signature = hmac.digest(secret.encode(), now.encode(), "sha1").hex().upper()
        login = f"MQv2-HMAC-SHA1 Credential={user}, SignedHeaders=x-mq-date-time, Signature={signature}"
        self.headers = [("authorization", login), ("x-mq-date-time", now), ("x-mq-client-id", fresh())]

    def call(self, name, stream=None, **fields):
        method = METHODS[name]
        codecs = method.request.SerializeToString, method.response.FromString
        known = {
            one: getattr(self, one) for one in ("topic", "group") if one in method.request.DESCRIPTOR.fields_by_name
        }
        call = getattr(self.channel, method.shape)(f"/{SERVICE}/{name}", *codecs)
        return call(stream or method.request(**known | fields), metadata=self.headers, timeout=2 * WAIT)

    def code(self, name, **fields):
        return self.call(name, **fields).status.code

    def route(self):
        return self.code("QueryRoute", endpoints=b"\x08\x01")

    def send(self, body=b"x", properties=None, **envelope):
        message = mq.Message(topic=self.topic, body=body, properties=properties, envelope={"id": "id"} | envelope)
        return self.call("SendMessage", messages=[message])

    def poll(self, **fields):
        usual = {"route": {"topic": self.topic}, "count": 16, "lease": from_ms(600_000), "wait": {}}
        first, *items = self.call("ReceiveMessage", **usual | fields)
        return first.status.code, [item.message for item in items if item.HasField("message")]

    def take(self, total=1, **fields):
        got = []
        while len(got) < total:
            code, messages = self.poll(wait={"seconds": int(WAIT)}, **fields)
            assert code == mq.OK
            got += messages
        return got

    def ack(self, *messages, **fields):
        return self.code("AckMessage", entries=[{"receipt": one.envelope.receipt} for one in messages], **fields)


@pytest.fixture(scope="module")
def bridge(tmp_path_factory):
    with ExitStack() as stack:
        yield (started := Bridge(stack, folder := tmp_path_factory.mktemp("rocketmq")))
    assert "Traceback" not in (folder / "log").read_text()
    assert started.process.returncode == 0


@pytest.fixture
def client(bridge):
    made = Client(bridge, fresh("shared"))
    assert made.route() == mq.OK
    return made


def test_the_real_client(bridge, tmp_path):
    env = os.environ | {"HOME": str(tmp_path), "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH": str(bridge.tls / "ca.crt")}
    program = Path(__file__).with_name("rocketmq_program.py")
    subprocess.run([sys.executable, program, bridge.address, "admin", PASSWORD], env=env, check=True, timeout=3 * WAIT)


def test_metrics_count_messages_and_refusals(bridge, client):
    def counts():
        log, kinds = bridge.log.read_text(), [("in", "ok"), ("in", "error"), ("out", "ok")]
        refused = bridge_metrics.counted(log, "requests", operation="SendMessage", status="UNAUTHORIZED")
        return [refused, *(bridge_metrics.counted(log, "messages", direction=way, outcome=end) for way, end in kinds)]

    before = counts()
    client.send()
    client.send()
    Client(bridge, client.name, secret="wrong").send()
    client.take(2)
    assert [new - old for old, new in zip(before, counts(), strict=True)] == [1, 2, 1, 2]


def test_max_running_holds_for_a_group(bridge, client):
    for body in (b"a", b"b", b"c"):
        client.send(body)
    (first,) = client.take(count=1)
    bridge.site.native.queues.alter(client.queue, max_running=1)
    assert client.poll()[1] == []
    client.ack(first)
    assert [one.body for one in client.take()] == [b"b"]


def test_messages_cross_protocols(bridge, client):
    site, topic = bridge.site, client.name
    site.native.queues.create(attached := fresh(), topic=topic)
    client.send(gzip.compress(b"\xff"), {"city": "Zürich"}, encoding="GZIP", group="k", tag="eu", keys=["a", "b"])
    headers = [("rocketmq-id", b"id"), ("ql-tag", b"eu"), ("rocketmq-key", b"a"), ("rocketmq-key", b"b")]
    expected = b"k", b"\xff", [*headers, ("city", "Zürich".encode())]
    assert [(one.key(), one.value(), one.headers()) for one in site.read(topic)] == [expected]
    with site.native.consumer(topic, stop="latest") as consumer:
        assert [(one.key, one.value, list(one.headers)) for one in consumer] == [expected]
    with site.amqp("admin") as connection:
        channel = connection.channel()
        _, properties, body = next(channel.consume(attached, inactivity_timeout=WAIT))
        assert (body, properties.headers["city"], properties.headers["ql-key"]) == (b"\xff", "Zürich", "k")
        channel.confirm_delivery()
        channel.basic_publish("ql.topics", topic, b"amqp", pika.BasicProperties(headers={"city": 7, "ql-tag": "eu"}))
    site.send(topic, [{"value": b"kafka", "key": b"\xfe", "headers": {"city": b"\xff", "ql-tag": "eu"}}])
    with site.native.producer() as producer:
        producer.send(topic, None, headers={"city": None}, tag="eu")
    got = client.take(4)
    assert [(one.body, one.envelope.group, one.envelope.tag, one.properties["city"]) for one in got] == [
        (b"\xff", "k", "eu", "Zürich"),
        (b"amqp", "", "eu", "7"),
        (b"kafka", "\\xfe", "eu", "\\xff"),
        (b"", "", "eu", ""),
    ]
    assert len({one.envelope.id for one in got}) == 4
    client.group = mq.Name(text=fresh())
    assert [one.envelope.id for one in client.take(4, filter={"text": "eu"})] == [one.envelope.id for one in got]


def test_a_stale_handle_is_refused_and_the_message_stays(bridge, client):
    client.send(bytes(4 << 20))
    [first] = client.take()
    assert client.ack(first, group={"text": "other"}) == mq.INVALID_RECEIPT_HANDLE
    assert client.code("ChangeInvisibleDuration", receipt=first.envelope.receipt) == mq.OK
    [second] = client.take(lease=from_ms(100))
    [third] = client.take()
    for stale in first, second:
        assert client.ack(stale) == mq.INVALID_RECEIPT_HANDLE
        for name in "ChangeInvisibleDuration", "ForwardMessageToDeadLetterQueue":
            assert client.code(name, receipt=stale.envelope.receipt) == mq.INVALID_RECEIPT_HANDLE
    assert bridge.site.native.queues.describe(client.queue).leased == 1
    assert client.ack(third, mq.Message()) == mq.MULTIPLE_RESULTS
    assert client.ack(third) == mq.OK
    assert bridge.site.native.queues.describe(client.queue).totals["acked"] == 1


def test_bad_requests_get_their_codes_and_store_nothing(client):
    sends = {
        mq.MESSAGE_BODY_EMPTY: {"body": b""},
        mq.MESSAGE_BODY_TOO_LARGE: {"body": bytes(5 << 20)},
        mq.MESSAGE_CORRUPTED: {"body": gzip.compress(bytes(5 << 20)), "encoding": "GZIP"},
        mq.MESSAGE_PROPERTIES_TOO_LARGE: {"properties": {"a": "x" * 70_000}},
        mq.ILLEGAL_MESSAGE_PROPERTY_KEY: {"properties": {"rocketmq-id": "x"}},
        mq.ILLEGAL_MESSAGE_TAG: {"tag": "a|b"},
        mq.ILLEGAL_DELIVERY_TIME: {"due_at": {"seconds": 1 << 41}},
        mq.UNSUPPORTED: {"kind": 5},
    }
    assert [client.send(**fields).status.code for fields in sends.values()] == list(sends)
    polls = {
        mq.ILLEGAL_FILTER_EXPRESSION: {"filter": {"language": "SQL", "text": "a > 1"}},
        mq.ILLEGAL_INVISIBLE_TIME: {"lease": {}},
        mq.ILLEGAL_CONSUMER_GROUP: {"group": {"text": "a b"}},
        mq.UNSUPPORTED: {"group": {"text": "a", "namespace": "n"}},
        mq.TOPIC_NOT_FOUND: {"route": {"topic": {"text": "missing"}}},
        mq.BAD_REQUEST: {"count": 0},
        mq.MESSAGE_NOT_FOUND: {},
    }
    assert [client.poll(**fields)[0] for fields in polls.values()] == list(polls)
    for stream in client.call("PullMessage"), client.call("Telemetry", iter([mq.Command(settings={"kind": 4})])):
        assert [one.status.code for one in stream] == [mq.UNSUPPORTED]
    assert client.code("EndTransaction", transaction="x") == mq.INVALID_TRANSACTION_ID
    handle = client.send(due_at={"seconds": 1}).results[0].recall_handle
    client.take()
    assert {client.code("RecallMessage", handle=one) for one in (handle, "x")} == {mq.BAD_REQUEST}


def test_tags_that_rocketmq_allows(client):
    tags = "t" * 300, "wide\u3000space"
    assert [client.send(tag=tag).status.code for tag in (*tags, " ")] == [mq.OK, mq.OK, mq.ILLEGAL_MESSAGE_TAG]
    assert [one.envelope.tag for one in client.take(filter={"text": f"{tags[1]} || *"})] == [tags[1]]


def test_logins_and_acls(bridge, client):
    for login in ("admin", "wrong"), ("nobody", ""), ("", ""), ("stranger", PASSWORD):
        assert Client(bridge, client.name, *login).send().status.code == mq.UNAUTHORIZED
    reader, leaver = (Client(bridge, client.name, user) for user in (bridge.reader, bridge.leaver))
    client.send()
    assert (reader.route(), reader.send().status.code) == (mq.OK, mq.FORBIDDEN)
    assert (
        reader.poll(group={"text": "other"})[0] == Client(bridge, "shared-new", bridge.reader).route() == mq.FORBIDDEN
    )
    [got] = reader.take()
    assert leaver.route() == leaver.poll()[0] == leaver.ack(got) == mq.FORBIDDEN
    # A reader may not create a dead-letter queue, so its messages must never die.
    assert bridge.site.native.queues.describe(reader.queue).max_attempts is None
    assert reader.code("ForwardMessageToDeadLetterQueue", receipt=got.envelope.receipt) == mq.PRECONDITION_FAILED
    assert reader.ack(got) == mq.OK
    bridge.allow("admin", bridge.reader)
    until(lambda: leaver.route() == mq.UNAUTHORIZED, "the changed users file")


def test_dead_letters_can_be_read_and_redriven(bridge, client):
    dead = Client(bridge, f"%DLQ%{client.name}")
    dead.group = client.group
    assert dead.route() == mq.OK
    client.send(id="rejected")
    assert client.code("ForwardMessageToDeadLetterQueue", receipt=client.take()[0].envelope.receipt) == mq.OK
    bridge.site.native.queues.alter(client.queue, max_attempts=1)
    client.send(id="max_attempts")
    assert client.code("ChangeInvisibleDuration", receipt=client.take(auto_renew=True)[0].envelope.receipt) == mq.OK
    assert all(one.envelope.id == one.properties["ql-dead-reason"] for one in dead.take(2))
    assert bridge.site.native.queues.redrive(client.queue) == 2
    assert client.ack(*client.take(2)) == mq.OK


def test_a_group_changes_its_tags_and_starts_again_after_a_deletion(bridge, client):
    for tag in "ab":
        client.send(tag=tag)
    assert [client.take(filter={"text": tag})[0].envelope.tag for tag in "ab"] == ["a", "b"]
    bridge.site.native.queues.delete(client.queue)
    assert client.take(filter={"text": "b"})[0].envelope.tag == "b"


def test_consumers_with_different_tags_on_two_bridges(bridge, client):
    async def take_elsewhere(tag):
        native = await aio.connect(bridge.site.bootstrap, user="admin", password=PASSWORD)
        subscriptions, deadline = Subscriptions(native._cluster, background := Background()), Deadline(WAIT)
        try:
            known = await subscriptions.get(client.name, client.name, [tag], deadline)
            got = await known.receive([tag], 16, 600_000, WAIT, deadline)
            while background._tasks:
                await asyncio.wait(background._tasks)
            return [row.value for row in got.values()]
        finally:
            await background.close()
            await native.close()

    client.poll(filter={"text": "old"})
    for tag in "old", "new":
        client.send(tag.encode(), tag=tag)
    assert asyncio.run(take_elsewhere("new")) == [b"new"]
    assert [(one.body, one.envelope.attempt) for one in client.take(filter={"text": "old"})] == [(b"old", 1)]


def test_a_group_that_polls_counts_as_a_worker(bridge, client):
    client.send()
    client.take()  # an empty poll may end before the node has heard of it
    assert bridge.site.native.queues.describe(client.queue).workers == 1


def test_polls_over_partitions_cost_no_attempt(bridge):
    client, got = Client(bridge, bridge.site.topic(4)), []
    for turn in range(4):
        for number in range(5):
            client.send(id=f"{turn}.{number}", group=f"{turn}.{number}")
        got += client.take(5, count=turn + 1)
    assert (len({one.envelope.id for one in got}), {one.envelope.attempt for one in got}) == (20, {1})


def test_a_push_consumer_gives_back_what_it_missed_or_left(client):
    client.send()
    for _ in range(2):
        assert client.take(auto_renew=True, call_id="same")[0].envelope.attempt == 1
    client.call("NotifyClientTermination")
    assert client.poll(auto_renew=True, wait={"seconds": int(WAIT)}) == (mq.MESSAGE_NOT_FOUND, [])
    assert client.take()[0].envelope.attempt == 1


def test_another_producer_decides_an_orphaned_transaction(bridge, client):
    other, requests = Client(bridge, client.name), queue.SimpleQueue()
    other.route()
    client.send(b"half", kind="TRANSACTION", check_after=from_ms(100))
    assert client.poll()[0] == mq.MESSAGE_NOT_FOUND
    requests.put(mq.Command(settings={"kind": "PRODUCER"}))
    stream = other.call("Telemetry", iter(requests.get, None))
    try:
        check = next(one.check for one in stream if one.HasField("check"))
    finally:
        requests.put(None)
        stream.cancel()
    decisions = "UNDECIDED", "COMMIT", "COMMIT", "ROLLBACK"
    codes = [other.code("EndTransaction", transaction=check.transaction, decision=one) for one in decisions]
    assert codes == [mq.OK, mq.OK, mq.OK, mq.INVALID_TRANSACTION_ID]
    assert check.message.body == client.take()[0].body == b"half"
    assert check.message.properties["TRANSACTION_CHECK_TIMES"] == "1"


@pytest.mark.parametrize(("seconds", "expected_ms"), [("60", 60_000), ("0", 6000), ("-1", 6000), ("soon", 6000)])
def test_a_property_delays_the_first_check_back(seconds, expected_ms):
    message = mq.Message(topic={"text": "t"}, body=b"x", envelope={"id": "id", "kind": "TRANSACTION"})
    message.properties["CHECK_IMMUNITY_TIME_IN_SECONDS"] = seconds
    assert to_record(message, 0).check_after_ms == expected_ms
