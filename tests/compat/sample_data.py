"""Writes and checks one of everything, with the client of any version: `write|hold|check NAME LEVEL ADDRESSES`.

ADDRESSES is a JSON object, by listener. `hold` writes, and keeps leases and transactions open until it is killed.
A check uses its sample up. Recordings are checked years later, so nothing in a sample may expire.
"""

import faulthandler
import json
import os
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager, redirect_stdout
from datetime import UTC, datetime
from unittest.mock import patch
from urllib.parse import quote

import confluent_kafka as ck
import pika
from confluent_kafka import admin

import quorumlog
from quorumlog.cli.main import main
from quorumlog.proto import client_pb2 as pb
from tests.compat.sample_messaging import ConsumeGroup, GroupDeadLetter, RequestId, TemporaryGroup
from tests.compat.sample_mqtt import MqttExactResume, MqttFleet, MqttRetained, MqttSession, MqttShare, MqttWills
from tests.compat.sample_part import DECADES, FOREVER, PASSWORD, SLOW_POLL, USER, YEAR, Part
from tests.compat.sample_readers import GeneratedGroups, MissedRecords, Mqtt3Sessions, NamedGroups
from tests.compat.sample_schemas import Schemas
from tests.harness.waiting import WAIT, until

LOGIN = {} if quorumlog.__version__ == "0.1.0" else {"user": USER, "password": PASSWORD}
CLI_LOGIN = {"QUORUMLOG_USER": USER, "QUORUMLOG_PASSWORD": PASSWORD}
CONFIGS = {**FOREVER, "max.message.bytes": "500000"}
CODECS = (None, "gzip", "snappy", "lz4", "zstd")
RECORDS = [
    (b"key", b"value" * 100, (("a", b"1"), ("a", b"2"))),
    (None, "Grüße".encode(), ()),
    (b"deleted", None, ()),
    (b"", b"", ()),
]
SECONDS = 1_700_000_000
PART_SECONDS_MAX = 4 * WAIT


def run_command(part, *words):
    """Run it in this process. The standard output is reserved for `hold`."""
    with patch.dict(os.environ, CLI_LOGIN), redirect_stdout(sys.stderr):
        assert main([*words, "-b", part.addresses["client"]]) == 0


class Log(Part):
    level, suffix = 1, ""

    def write(self):
        self.client.topics.create(self.name, partitions=len(CODECS), configs=CONFIGS)
        self.client.topics.create("deleted")
        self.client.topics.delete("deleted")
        for partition, codec in enumerate(CODECS):
            with self.client.producer(compression=codec) as producer:
                for offset, (key, value, headers) in enumerate(RECORDS):
                    at = datetime.fromtimestamp(SECONDS + offset, UTC)
                    producer.send(self.name, value, key=key, headers=headers, partition=partition, timestamp=at)
        self.client.groups.reset(f"{self.name}-readers", self.name, to={0: 2, 1: 4})

    def check(self):
        assert self.client.topics.describe(self.name).configs == CONFIGS
        assert "deleted" not in [topic.name for topic in self.client.topics.list()]
        assert sorted((r.partition, r.offset, r.timestamp, r.key, r.value, tuple(r.headers)) for r in self.read()) == [
            (partition, offset, SECONDS + offset, *record)
            for partition in range(len(CODECS))
            for offset, record in enumerate(RECORDS)
        ]
        assert set(self.client.offsets(self.name, at=datetime.fromtimestamp(SECONDS + 2, UTC)).values()) == {2}
        assert self.committed(f"{self.name}-readers") == {0: 2, 1: 4}
        with self.client.producer() as producer:
            assert producer.send(self.name, b"next", partition=0).result().offset == len(RECORDS)


class Users(Part):
    level, suffix = 7, "-user"

    def acls(self):
        return quorumlog.Acl.for_role(self.name, "reader", "topic", self.name, prefixed=True)

    def write(self):
        self.client.users.create(USER, PASSWORD, if_not_exists=True)
        self.client.users.create(self.name, "Grüße")
        self.client.acls.add(self.acls())
        self.client.quotas.set(self.name, produce_bytes=5_000_000)
        self.client.limits.set(topics=321)

    def check(self):
        with quorumlog.connect(self.addresses["client"], user=self.name, password="Grüße") as client:
            assert client.acls.whoami() == self.name
        assert set(self.acls()) <= set(self.client.acls.list())
        assert quorumlog.Quota(self.name, produce_bytes=5_000_000) in self.client.quotas.list()
        assert {limit.name: limit.maximum for limit in self.client.limits.list()}["topics"] == 321


class AlteredTopic(Part):
    level, suffix = 2, "-altered"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        self.client.topics.add_partitions(self.name, total=2)
        with self.client.producer() as producer:
            producer.send_many(self.name, [b"deleted", b"kept"], partition=1)
        self.client.topics.delete_records(self.name, before={1: 1})

    def check(self):
        assert [(r.partition, r.offset, r.value) for r in self.read()] == [(1, 1, b"kept")]


class Kafka(Part):
    level, suffix = 7, "-kafka"  # it logs in
    protocols = ("classic", "consumer")

    def consumer(self, protocol, name=None):
        group = {"group.id": name or f"{self.name}-{protocol}", "group.protocol": protocol, "fetch.wait.max.ms": 10}
        offsets = {"auto.offset.reset": "earliest", "enable.auto.commit": False, "check.crcs": True}
        consumer = ck.Consumer(self.kafka_settings() | group | offsets)
        consumer.subscribe([self.name])
        return consumer

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        for codec in CODECS:
            # An idempotent producer is slow to start, so only one of them compresses.
            options = {"compression.type": codec or "none", "enable.idempotence": not codec or codec == "zstd"}
            producer = ck.Producer(self.kafka_settings() | options)
            producer.list_topics(self.name, WAIT)
            for key, value, headers in RECORDS:
                producer.produce(self.name, value, key, headers=list(headers), timestamp=SECONDS * 1000)
            assert producer.flush(WAIT) == 0
        for protocol in self.protocols:
            with self.consumer(protocol) as consumer:
                consumer.commit(consumer.poll(WAIT), asynchronous=False)

    def check(self):
        scram = admin.AdminClient(self.kafka_settings() | {"sasl.mechanism": "SCRAM-SHA-512"})
        assert self.name in scram.list_topics(timeout=WAIT).topics
        expected = RECORDS * len(CODECS)
        assert [(r.key, r.value, tuple(r.headers)) for r in self.read()] == expected
        for protocol in self.protocols:
            with self.consumer(protocol) as consumer:
                rest = consumer.consume(len(expected) - 1, WAIT)
                assert [(m.key(), m.value(), tuple(m.headers() or ())) for m in rest] == expected[1:]
                assert {message.timestamp()[1] for message in rest} == {SECONDS * 1000}


class Queues(Part):
    level, suffix = 3, "-queue"

    def write(self):
        self.client.queues.create(self.name, max_attempts=5, priorities=3, backoff=0, lease=3)
        with self.client.producer() as producer:
            producer.send_many(self.name, [b"leased", b"acked", b"dead", b"postponed", b"retried"]).result()
            assert self.held.enter_context(self.client.worker(self.name)).get(timeout=WAIT).value == b"leased"
            with self.client.worker(self.name) as worker:
                worker.get(timeout=WAIT).ack().result()
                worker.get(timeout=WAIT).reject("broken").result()
                worker.get(timeout=WAIT).nack(delay=YEAR).result()  # the longest possible
                worker.get(timeout=WAIT).nack().result()
            producer.send(self.name, b"ready")
            producer.send(self.name, b"urgent", priority=3)

    def check(self):
        attempts = {}
        with self.client.worker(self.name) as worker:
            while len(attempts) < 4:
                job = worker.get(timeout=WAIT)
                if job.value == b"postponed" and job.timestamp + YEAR < time.time():
                    job.nack(delay=YEAR).result()
                    continue
                attempts[job.value] = job.attempt
                job.ack().result()
        assert set(attempts) == {b"urgent", b"leased", b"retried", b"ready"}
        assert (next(iter(attempts)), attempts[b"retried"], attempts[b"ready"]) == (b"urgent", 2, 1)
        left = self.client.queues.describe(self.name)
        assert (left.max_attempts, left.ready, left.leased, left.delayed, left.dead) == (5, 0, 0, 1, 1)
        with self.client.worker(f"{self.name}.dead") as worker, worker.get(timeout=WAIT) as job:
            assert (job.value, dict(job.headers)["ql-dead-error"]) == (b"dead", b"broken")


class AttachedQueue(Part):
    level, suffix = 3, "-tagged"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        self.client.queues.create(f"{self.name}-eu", topic=self.name, tags=["eu"], ordered_by="key", dead_letters=None)
        with self.client.producer() as producer:
            for value, tag in (("acked", "eu"), ("skipped", "us"), ("ready", "eu")):
                producer.send(self.name, value, key="key", tag=tag)
        assert self.take() == b"acked"

    def take(self):
        with self.client.worker(f"{self.name}-eu") as worker, worker.get(timeout=WAIT) as job:
            return job.value

    def check(self):
        assert self.take() == b"ready"


class Timers(Part):
    level, suffix = 3, "-timers"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        self.client.schedules.put("leap", self.name, "scheduled", cron="0 3 29 2 *", zone="Europe/Berlin")
        with self.client.producer() as producer, self.client.consumer(self.name) as consumer:
            producer.send(self.name, "fired", delay=0.05)
            next(consumer)
            handles = [producer.send(self.name, "later", delay=DECADES).result().handle for _ in range(2)]
            assert self.client.cancel(handles[0])
            producer.send(self.name, json.dumps(handles)).result()
            producer.prepare(self.name, "committed", checker=self.name).commit()
            producer.prepare(self.name, "rolled back", checker=self.name).rollback()
            producer.prepare(self.name, "unresolved", checker=self.name, check_after=0.1)

    def check(self):
        (schedule,) = self.client.schedules.list(self.name)
        assert (schedule.name, schedule.cron, schedule.zone) == ("leap", "0 3 29 2 *", "Europe/Berlin")
        with self.client.checker(self.name, lambda _: True):
            until(lambda: b"unresolved" in self.values())
        fired, handles, *halves = (value for value in self.values() if value != b"scheduled")
        assert (fired, halves) == (b"fired", [b"committed", b"unresolved"])
        counter = self.client.queues.create(f"{self.name}-counter", topic=self.name, dead_letters=None).name
        for handle, still_delayed in zip(json.loads(handles), (1, 0), strict=True):
            assert self.client.cancel(handle)
            assert self.client.queues.describe(counter).delayed == still_delayed


class Amqp(Part):
    level, suffix = 7, "-amqp"  # it logs in
    properties = pika.BasicProperties("text/plain", headers={"n": 1, "list": ["a", True]}, delivery_mode=2)

    def channel(self):
        host, port = self.addresses["amqp"].split(":")
        login = pika.PlainCredentials(USER, PASSWORD)
        # Nothing sends heartbeats while the other parts are written.
        parameters = pika.ConnectionParameters(host, int(port), self.name, login, heartbeat=0)
        channel = self.held.enter_context(pika.BlockingConnection(parameters)).channel()
        channel.confirm_delivery()
        return channel

    def write(self):
        self.client.amqp.create_vhost(self.name)
        channel = self.channel()
        channel.exchange_declare("events", "topic", durable=True)
        channel.exchange_declare("filter", "headers", durable=True)
        channel.exchange_bind("filter", "events", "order.#")
        channel.queue_declare("orders", durable=True, arguments={"x-max-length": 100})
        channel.queue_bind("orders", "filter", arguments={"x-match": "all", "n": 1})
        for body in (b"acked", b"ready"):
            channel.basic_publish("events", "order.paid", body, self.properties, mandatory=True)
        channel.basic_ack(channel.basic_get("orders")[0].delivery_tag)
        channel.close()

    def check(self):
        channel = self.channel()
        channel.queue_declare("orders", durable=True, arguments={"x-max-length": 100})
        channel.basic_publish("events", "refund", b"wrong key", self.properties)
        channel.basic_publish("events", "order.paid", b"wrong headers")
        channel.basic_publish("events", "order.paid", b"next", self.properties)
        for expected in (b"ready", b"next"):
            method, properties, body = channel.basic_get("orders", auto_ack=True)
            assert (body, method.exchange, method.routing_key) == (expected, "events", "order.paid")
            assert properties == self.properties


class Transactions(Part):
    level, suffix = 5, "-transactions"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        producer = self.held.enter_context(self.client.producer(transactional_id=self.name, transaction_timeout=900))
        with producer.transaction():
            producer.send(self.name, "committed")
        with self.client.consumer(self.name, group=self.name, commit="manual") as consumer:
            assert consumer.poll(timeout=WAIT)
            with producer.transaction(consumer):
                producer.send(self.name, "with offsets")
        with producer.transaction() as transaction:
            producer.send(self.name, "aborted").result()
            transaction.abort()
        transaction = producer.transaction()
        transaction.begin()
        self.held.callback(transaction.abort)
        producer.send(self.name, "open").result()

    def check(self):
        with self.client.producer(transactional_id=self.name) as producer, producer.transaction():
            producer.send(self.name, "next")
        assert self.values() == [b"committed", b"with offsets", b"next"]
        assert self.values(isolation="read_uncommitted")[2:] == [b"aborted", b"open", b"next"]
        assert self.committed(self.name)[0] in (1, 2)  # before or after the first marker


class Compacted(Part):
    level, suffix = 6, "-compacted"

    def write(self):
        configs = {"cleanup.policy": "compact", "segment.ms": "1", "delete.retention.ms": str(DECADES * 1000)}
        self.client.topics.create(self.name, partitions=1, configs=configs | {"max.compaction.lag.ms": "1"})
        with self.client.producer() as producer:
            for key, value in (("a", "old"), ("b", "kept"), ("c", "old"), ("a", "new"), ("c", None)):
                producer.send(self.name, value, key=key)
            producer.flush()
            until(lambda: len(self.read()) == 3)
            # With no further pass, the gaps that a check finds come from the stored segment.
            lag = {"min.compaction.lag.ms": str(DECADES * 1000)}
            self.client.topics.alter(self.name, set=lag, reset=["max.compaction.lag.ms"])
            producer.send(self.name, "tail", key="a")

    def check(self):
        records = [(r.offset, r.key, r.value) for r in self.read()]
        assert records == [(1, b"b", b"kept"), (3, b"a", b"new"), (4, b"c", None), (5, b"a", b"tail")]


class TeamSettings(Part):
    level, suffix = 9, "-team"
    configs = FOREVER | {"cleanup.policy": "", "message.timestamp.after.max.ms": "60000"}

    def acls(self):
        return quorumlog.Acl.for_role(self.name, "reader", "topic", "//", prefixed=True)

    def write(self):
        self.client.topics.create(f"__{self.name}", partitions=1, configs=self.configs)
        self.client.users.create(self.name, PASSWORD)
        self.client.acls.add(self.acls())
        self.client.limits.set(prefix=self.name, partitions=7, stored_bytes=1 << 30)
        self.client.limits.set(vhost=self.name, queues=8)
        self.client.limits.set(user=self.name, connections=9)

    def check(self):
        assert self.configs.items() <= self.client.topics.describe(f"__{self.name}").configs.items()
        assert set(self.acls()) <= set(self.client.acls.list())
        limits = {one.name: one.maximum for one in self.client.limits.teams() if one.team == self.name}
        assert limits == {"partitions": 7, "stored_bytes": 1 << 30, "queues": 8, "connections": 9}


class FollowingQueue(AttachedQueue):
    level, suffix = 9, "-following"

    def write(self):
        queue = f"{self.name}-eu"
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        self.client.queues.create(queue, topic=self.name, tags=["eu", "uk"], follow_retention=True, dead_letters=None)
        with self.client.producer() as producer:
            for value, tag in (("missed", "eu"), ("skipped", "uk"), ("ready", "eu")):
                producer.send(self.name, value, tag=tag).result()
        until(lambda: self.client.queues.describe(queue).ready == 3)
        self.client.topics.delete_records(self.name, before={0: 1})
        until(lambda: self.client.queues.describe(queue).missed == 1)
        self.client.queues.alter(queue, tags=["eu"])
        until(lambda: self.client.queues.describe(queue).totals.get("skipped") == 1)

    def check(self):
        super().check()
        queue = self.client.queues.describe(f"{self.name}-eu")
        assert (queue.follow_retention, queue.tags, queue.missed, queue.totals["skipped"]) == (True, ("eu",), 1, 1)


class HeldMessage(Part):
    """A message with a lease of its own length, copied forward past settled ones; and a long error."""

    level, suffix = 9, "-held"
    error = "e" * 2500

    def write(self):
        self.client.queues.create(self.name, backoff=0, max_attempts=None)
        with self.client.producer() as producer:
            producer.send_many(self.name, [b"held", b"dead"]).result()
            self.held.enter_context(self.client.worker(self.name, lease=2)).get(timeout=WAIT).renew(3).result()
            with self.client.worker(self.name) as worker:
                worker.get(timeout=WAIT).reject(self.error).result()
                for _ in range(20):
                    producer.send(self.name, bytes(1_000_000))
                    worker.get(timeout=WAIT).ack().result()
        until(lambda: b"dead" not in self.values(), "the copy", SLOW_POLL)

    def check(self):
        assert b"dead" not in self.values()
        with self.client.worker(self.name) as worker, worker.get(timeout=WAIT) as job:
            assert (job.offset, job.value) == (0, b"held")
        left = self.client.queues.describe(self.name)
        assert (left.ready, left.totals["acked"]) == (0, 21)
        (letter,) = self.client.queues.peek(f"{self.name}.dead")
        assert dict(letter.headers)["ql-dead-error"] == self.error.encode()


class PausedSchedule(Part):
    level, suffix = 9, "-paused"

    def write(self):
        self.client.queues.create(self.name, dead_letters=None)
        with self.client.producer() as producer:
            producer.send(self.name, "purged", delay=DECADES).result()
        assert self.client.queues.purge(self.name, delayed=True) == 1
        self.client.schedules.put("tick", self.name, "run", cron="* * * * * *", skip_if_pending=True)
        self.client.schedules.pause("tick", self.name)
        self.client.schedules.resume("tick", self.name)
        until(lambda: self.client.schedules.list(self.name)[0].skipped, "a skipped run", SLOW_POLL)
        self.client.schedules.pause("tick", self.name)

    def check(self):
        (schedule,) = self.client.schedules.list(self.name)
        assert all([schedule.paused, schedule.skip_if_pending, schedule.skipped, schedule.last_run])
        assert self.client.delayed(self.name) == []
        (run,) = self.client.queues.peek(self.name)
        assert (run.value, dict(run.headers)["ql-schedule"]) == (b"run", b"tick")


class AmqpExtensions(Amqp):
    level, suffix = 9, "-policies"
    policy = (("dead-letter-exchange", ""), ("dead-letter-routing-key", "dead"), ("max-length", 50))

    def write(self):
        self.client.amqp.create_vhost(self.name, default_queue_type="quorum")
        self.client.amqp.set_policy("limits", "^orders", dict(self.policy), vhost=self.name)
        channel = self.channel()
        channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
        channel.exchange_declare("hashed", "x-consistent-hash", durable=True)
        channel.exchange_bind("hashed", "later")
        channel.queue_declare("dead", durable=True)
        channel.queue_declare("orders", durable=True, arguments={"x-dead-letter-strategy": "at-least-once"})
        channel.queue_bind("orders", "hashed", "1")
        self.send_and_reject(channel, b"first")

    def get(self, channel, queue):
        return until(lambda: (got := channel.basic_get(queue))[0] and got)

    def send_and_reject(self, channel, body):
        def letters():
            return channel.queue_declare("dead", passive=True).method.message_count

        before = letters()
        channel.basic_publish("later", "key", body, pika.BasicProperties(headers={"x-delay": 1}))
        channel.basic_reject(self.get(channel, "orders")[0].delivery_tag, requeue=False)
        until(lambda: letters() > before)

    def check(self):
        topology, channel = self.client.amqp.describe(), self.channel()
        assert topology.default_queue_types[self.name] == "quorum"
        assert [one.definition for one in topology.policies if one.vhost == self.name] == [dict(self.policy)]
        self.send_and_reject(channel, b"next")
        for expected in (b"first", b"next"):
            _, properties, body = self.get(channel, "dead")
            assert (body, properties.headers["x-death"][0]["queue"]) == (expected, "orders")


class ShareGroup(Kafka):
    level, suffix = 9, "-share"

    def accept_one(self, value):
        with self.client.producer() as producer:
            producer.send(self.name, value)
        with ck.ShareConsumer(self.kafka_settings() | {"group.id": self.name, "fetch.wait.max.ms": 10}) as consumer:
            consumer.subscribe([self.name])
            assert until(lambda: [message.value() for message in consumer.poll(0.1)]) == [value]
            assert not any(consumer.commit_sync(WAIT).values())

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        entry = admin.ConfigEntry(
            "share.auto.offset.reset", "earliest", incremental_operation=admin.AlterConfigOpType.SET
        )
        kafka = admin.AdminClient(self.kafka_settings())
        group = admin.ConfigResource("group", self.name, incremental_configs=[entry])
        kafka.incremental_alter_configs([group])[group].result(WAIT)
        self.accept_one(b"accepted")

    def check(self):
        kafka, group = admin.AdminClient(self.kafka_settings()), admin.ConfigResource("group", self.name)
        assert kafka.describe_configs([group])[group].result(WAIT)["share.auto.offset.reset"].value == "earliest"
        self.accept_one(b"next")


class SwitchedGroup(Kafka):
    """A classic group that a member of the new protocol has converted."""

    level, suffix = 9, "-switched"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        with self.client.producer() as producer:
            producer.send_many(self.name, [b"read", b"unread"])
        with self.consumer("classic", self.name) as classic:
            classic.commit(classic.poll(WAIT), asynchronous=False)
            with self.consumer("consumer", self.name):
                until(lambda: len(self.client.groups.describe(self.name).members) == 2, "both members", SLOW_POLL)

    def check(self):
        with self.consumer("consumer", self.name) as consumer:
            assert consumer.poll(WAIT).value() == b"unread"


class Mirror(Part):
    """A mirrored topic with gaps and a commit, and a promoted one."""

    level, suffix = 9, "-mirror"

    def start(self, source):
        command = [sys.executable, "-m", "quorumlog", "mirror", "run", self.name, "--from", source]
        return subprocess.Popen([*command, "-b", self.addresses["client"]], env=os.environ | CLI_LOGIN, stdout=2)

    def write(self):
        from quorumlog.testing import LocalCluster

        with LocalCluster(nodes=1) as cluster, quorumlog.connect(cluster.bootstrap) as source:
            for topic in (self.name, f"{self.name}-promoted"):
                source.topics.create(topic, partitions=1, configs=FOREVER)
            with source.producer(transactional_id="gaps") as producer:
                for value in ("first", "second"):
                    with producer.transaction():
                        producer.send(self.name, value)
            source.groups.reset(self.name, self.name, to={0: 1})
            with self.start(cluster.bootstrap) as mirror:
                try:
                    until(lambda: self.name in [group.group for group in self.client.groups.list()], pause=SLOW_POLL)
                    until(lambda: self.committed(self.name) == {0: 1} and len(self.read()) == 2)
                    run_command(self, "mirror", "promote", self.name, f"{self.name}-promoted", "--force")
                finally:
                    mirror.terminate()

    def takes_writes(self, topic):
        try:
            with self.client.producer() as producer:
                producer.send(topic, "next").result()
        except quorumlog.Fatal:
            return False
        return True

    def check(self):
        assert [(record.offset, record.value) for record in self.read()] == [(0, b"first"), (2, b"second")]
        assert self.committed(self.name) == {0: 1}
        assert self.takes_writes(f"{self.name}-promoted")
        if not self.restored:
            assert not self.takes_writes(self.name)
            run_command(self, "mirror", "promote", self.name, self.name, "--force")
        assert self.takes_writes(self.name)


class LimitedQueue(Part):
    """A paused queue with a rate, and messages that are packed behind a busy key."""

    level, suffix = 10, "-limited"

    def write(self):
        self.client.queues.create(self.name, ordered_by="key", coalesce=True, rate="1000/s", max_running=5)
        with self.client.producer() as producer:
            for key in ["busy"] * 200 + ["other"]:
                producer.send(self.name, key, key=key)
        with self.client.worker(self.name, prefetch=2) as worker:
            busy = worker.get(timeout=WAIT)
            worker.get(timeout=WAIT).reject("broken").result()
            self.client.queues.alter(self.name, max_running=0)
            busy.release(delay=0.1).result()

    def check(self):
        queue = self.client.queues.describe(self.name)
        assert (queue.rate, queue.limited_by, queue.coalesce) == ("1000/s", "paused", True)
        self.client.queues.alter(self.name, max_running=None)
        with self.client.worker(self.name) as worker, worker.get(timeout=WAIT) as job:
            assert (job.offset, job.attempt) == (0, 1)
        until(lambda: self.client.queues.describe(self.name).totals.get("coalesced") == 199)


class CompressedTopic(Part):
    level, suffix = 10, "-compressed"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER | {"compression.type": "zstd"})
        with self.client.producer(compression=None) as producer:
            producer.send(self.name, bytes(10_000))
        self.client.topics.alter(self.name, reset=["compression.type"])

    def check(self):
        assert self.values() == [bytes(10_000)]


class Logins(Part):
    """A previous password, a token user's groups, and RabbitMQ's tags and patterns."""

    level, suffix = 10, "-logins"

    def grants(self):
        patterns = {"user": self.name, "vhost": "/", "write": "^events$", "read": ".*"}
        return pb.Grants(
            tags=[{"user": self.name, "tags": ["monitoring"]}],
            permissions=[patterns],
            topic_permissions=[patterns | {"exchange": "amq.topic"}],
        )

    def write(self):
        self.client.users.create(self.name, "previous")
        self.client.users.set_password(self.name, PASSWORD, keep_previous=YEAR)  # the longest possible
        user = {"name": f"oidc:{self.name}", "groups": ["shop"], "issued_ms": int(time.time() * 1000)}
        assert self.call("Security", "AlterSecurity", set_grants=self.grants(), token_users=[user]).changed

    def check(self):
        stored = self.call("Security", "DescribeSecurity").state
        for kind, (grant,) in self.grants().ListFields():
            assert grant in getattr(stored.grants, kind.name)
        (user,) = (one for one in stored.token_users if one.name == f"oidc:{self.name}")
        assert user.groups == ["shop"]
        keeps_previous = not self.restored and time.time() < user.issued_ms / 1000 + YEAR - 3600
        for password in (PASSWORD, "previous") if keeps_previous else (PASSWORD,):
            with quorumlog.connect(self.addresses["client"], user=self.name, password=password) as client:
                assert client.acls.whoami() == self.name


class Stream(Amqp):
    level, suffix = 10, "-stream"

    def write(self):
        self.client.amqp.create_vhost(self.name, description="Grüße", tags=["sample"])
        self.client.amqp.set_policy("size", ".*", {"max-length-bytes": 1 << 30}, vhost=self.name, apply_to="streams")
        channel = self.channel()
        channel.queue_declare("history", durable=True, arguments={"x-queue-type": "stream"})
        channel.queue_bind("history", "amq.fanout")
        channel.basic_publish("amq.fanout", "", b"first")

    def check(self):
        topology, channel = self.client.amqp.describe(), self.channel()
        assert (topology.vhost_descriptions[self.name], topology.vhost_tags[self.name]) == ("Grüße", ["sample"])
        assert [one.apply_to for one in topology.policies if one.vhost == self.name] == ["streams"]
        channel.basic_publish("amq.fanout", "", b"next")
        channel.basic_qos(prefetch_count=10)
        messages = channel.consume("history", arguments={"x-stream-offset": "first"}, inactivity_timeout=WAIT)
        assert [next(messages)[2] for _ in range(2)] == [b"first", b"next"]


class Outbox(Part):
    """A relay's state in the cluster. Its SQLite database is stored beside it, as a record."""

    level, suffix = 10, "-sql"
    options = ()

    @contextmanager
    def database(self, dump=""):
        from quorumlog import sql

        def relay():
            db.commit()
            options = dict(self.options, name=self.name, until_idle=True)
            sql.relay(self.client, lambda: sqlite3.connect(file.name), **options)

        with tempfile.NamedTemporaryFile() as file, closing(sqlite3.connect(file.name)) as db:
            db.executescript(dump)
            sql.create_tables(db)
            yield sql, db, relay

    def write(self):
        for topic in (self.name, f"{self.name}-dump"):
            self.client.topics.create(topic, partitions=1, configs=FOREVER)
        with self.database() as (sql, db, relay), self.client.producer() as producer:
            sql.Outbox().send(db, self.name, "sent")
            relay()
            assert sql.first_time(db, until(self.read)[0], name="sample")
            sql.Outbox().send(db, self.name, "waiting", key="key", headers={"a": b"1"})
            producer.send(f"{self.name}-dump", "\n".join(db.iterdump()))

    def check(self):
        with self.database(self.values(f"{self.name}-dump")[0].decode()) as (sql, db, relay):
            relay()
            until(lambda: self.values() == [b"sent", b"waiting"])
            assert [sql.first_time(db, record, name="sample") for record in self.read()] == [False, True]


class KeptRows(Outbox):
    level, suffix = 11, "-kept"
    options = (("keep_sent", f"{DECADES}s"),)

    def check(self):
        with self.database(self.values(f"{self.name}-dump")[0].decode()) as (sql, db, relay):
            assert sql.resend(db, since=datetime.fromtimestamp(SECONDS, UTC)) == 1
            relay()
            until(lambda: self.values() == [b"sent", b"sent", b"waiting"])
            assert [sql.first_time(db, record, name="sample") for record in self.read()] == [False, False, True]


class KeyIndex(Part):
    level, suffix = 11, "-index"

    def look_up(self):
        return [record and record.value for record in self.client.lookup(self.name, ["a", "b", "c", "absent"])]

    def write(self):
        self.client.topics.create(self.name, partitions=2, configs={"cleanup.policy": "compact"})
        with self.client.producer() as producer:
            for key in "abc":
                producer.send(self.name, "old", key=key).result()
            assert self.look_up() == [b"old", b"old", b"old", None]
            producer.send(self.name, "new", key="a")
            producer.send(self.name, None, key="c")
        assert self.look_up() == [b"new", b"old", None, None]

    def check(self):
        assert self.look_up() == [b"new", b"old", None, None]
        with self.client.producer() as producer:
            producer.send(self.name, "next", key="c")
        assert self.look_up() == [b"new", b"old", b"next", None]


class CeleryResults(Part):
    level, suffix = 11, "-celery"

    def app(self):
        from celery import Celery

        url = f"quorumlog://{USER}:{quote(PASSWORD)}@{self.addresses['client']}/{self.name}"
        app = Celery(backend=url, set_as_current=False, result_expires=DECADES)
        self.held.callback(app.backend.close)
        return app

    def write(self):
        app = self.app()
        for task_id in ("done", "forgotten"):
            app.backend.mark_as_done(task_id, {"sum": 3})
        app.backend.forget("forgotten")
        app.backend.mark_as_failure("failed", KeyError("lamp"))
        app.backend.mark_as_started("started")
        app.GroupResult("group", [app.AsyncResult("done"), app.AsyncResult("failed")]).save(app.backend)

    def check(self):
        app = self.app()
        done, failed = app.GroupResult.restore("group", app.backend, app).results
        assert (done.get(WAIT), failed.state, repr(failed.result)) == ({"sum": 3}, "FAILURE", "KeyError('lamp')")
        assert [app.AsyncResult(task_id).state for task_id in ("started", "forgotten")] == ["STARTED", "PENDING"]


class RetriedMessage(Part):
    """The error of a retry, and a message that a filter has purged ahead of the queue's cursor."""

    level, suffix = 11, "-retried"

    def write(self):
        self.client.queues.create(self.name)
        with self.client.producer() as producer:
            producer.send(self.name, "retried").result()
            with self.client.worker(self.name) as worker:
                worker.get(timeout=WAIT).nack(delay=YEAR, reason="Grüße").result()
            for key in ("first", "purged", "last"):
                producer.send(self.name, key, key=key).result()
        assert self.client.queues.purge(self.name, key="purged") == 1

    def check(self):
        retried, *rest = self.client.queues.peek(self.name)
        assert (retried.state.attempt, retried.state.error) == (2, "Grüße")
        assert [record.value for record in rest] == [b"first", b"last"]


class TokenUsers(Part):
    """A token user's name and last login, and a deleted one."""

    level, suffix = 11, "-seen"

    def users(self):
        seen = pb.SeenUser(name=f"oidc:{self.name}", display_name="Grüße", last_login_ms=SECONDS * 1000)
        return seen, pb.DeletedUser(name=f"oidc:{self.name}-deleted", deleted_ms=SECONDS * 1000)

    def write(self):
        seen, deleted = self.users()
        assert self.call("Security", "AlterSecurity", seen_users=[seen], deleted_users=[deleted]).changed

    def check(self):
        (seen, deleted), stored = self.users(), self.call("Security", "DescribeSecurity").state
        assert seen in stored.seen_users
        assert deleted in stored.deleted_users


class MoveInFlight(Part):
    """A dead letter that has arrived, and one whose move has begun: the target is full."""

    level, suffix = 12, "-moving"

    def write(self):
        target = self.client.queues.create(f"{self.name}-target", max_length=1, dead_letters=None).name
        self.client.queues.create(self.name, dead_letters=target)
        with self.client.producer() as producer, self.client.worker(self.name) as worker:
            for value in ("arrived", "waiting"):
                producer.send(self.name, value).result()
                worker.get(timeout=WAIT).reject("broken").result()
                until(lambda: self.client.queues.describe(target).ready == 1)
        assert self.values(target) == [b"arrived"]

    def check(self):
        with self.client.worker(f"{self.name}-target") as worker:
            for expected in (b"arrived", b"waiting"):
                with worker.get(timeout=WAIT) as job:
                    assert job.value == expected
        until(lambda: not self.client.queues.peek(self.name))
        assert self.client.offsets(f"{self.name}-target") == {0: 2}


class Chord(CeleryResults):
    """A chord of which one member has ended. The other's message is stored beside it, as a record."""

    level, suffix = 12, "-chord"

    def app(self):
        app = super().app()
        app.conf.update(broker_url="memory://", task_default_queue=self.name)
        return app

    def take_messages(self, app):
        with app.connection_for_read() as connection:
            queue = app.amqp.queues[self.name](connection.default_channel)
            queue.declare()
            taken = iter(lambda: queue.get(no_ack=True), None)
            return [{"id": one.headers["id"], "body": one.decode()} for one in taken]

    def finish(self, app, message):
        from celery.app.task import Context

        arguments, _, embedded = message["body"]
        request = Context(id=message["id"], chord=embedded["chord"], delivery_info={})
        app.backend.mark_as_done(message["id"], arguments[0], request=request)

    def write(self):
        from celery import chord

        app = self.app()
        chord([app.signature("echo", [number]) for number in (1, 2)], app.signature("total"), app=app).delay()
        first, last = self.take_messages(app)
        self.finish(app, last)
        self.client.topics.create(f"{self.name}-member", partitions=1, configs=FOREVER)
        with self.client.producer() as producer:
            producer.send(f"{self.name}-member", json.dumps(first))

    def check(self):
        app = self.app()
        self.finish(app, json.loads(self.values(f"{self.name}-member")[0]))
        assert [message["body"][0] for message in self.take_messages(app)] == [[[1, 2]]]


class WrongTimestamp(Part):
    """Enough batches for rows of the sparse index, of which the first has a timestamp far in the future."""

    level = 13
    suffix = "-future"
    count = 200

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        with self.client.producer() as producer:
            for offset in range(self.count):
                seconds = SECONDS + (DECADES if offset == 0 else offset)
                producer.send(self.name, b"", timestamp=datetime.fromtimestamp(seconds, UTC)).result()

    def check(self):
        assert len(self.read()) == self.count
        self.client.topics.delete_records(self.name, before={0: 1})
        assert self.client.offsets(self.name, at=datetime.fromtimestamp(SECONDS + 150, UTC)) == {0: 150}


class ArchiverGroup(Part):
    """The group in which an archiver reports. Its files are in sample_archive.py."""

    level = 13
    suffix = "-archived"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        with self.client.producer() as producer:
            producer.send_many(self.name, [b"first", b"second"])
        with tempfile.TemporaryDirectory() as folder:
            run_command(self, "archive", "run", folder, self.name, "--until-idle")

    def check(self):
        groups = [one.group for one in self.client.groups.list() if one.group.startswith("quorumlog-archive-")]
        offsets = [one for group in groups for one in self.client.groups.describe(group).offsets]
        assert [one.offset for one in offsets if one.topic == self.name] == [2]


class ExhaustedLetter(Amqp):
    """A message that has used up its attempts in a quorum queue without a dead-letter exchange."""

    level = 14
    suffix = "-exhausted"

    def letters(self):
        queues = [one.name for one in self.client.queues.list() if one.name.startswith(f"amqp.{self.name}.")]
        return [record.value for name in queues if name.endswith(".dead") for record in self.client.queues.peek(name)]

    def write(self):
        self.client.amqp.create_vhost(self.name)
        channel = self.channel()
        channel.queue_declare("jobs", durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 0})
        channel.basic_publish("", "jobs", b"poison")
        channel.basic_reject(channel.basic_get("jobs")[0].delivery_tag, requeue=True)
        until(lambda: self.letters() == [b"poison"])

    def check(self):
        assert self.letters() == [b"poison"]
        assert self.channel().queue_declare("jobs", passive=True).method.message_count == 0


class ManualRun(Part):
    level = 14
    suffix = "-manual"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        self.client.schedules.put("leap", self.name, "run", cron="0 3 29 2 *")
        self.client.schedules.pause("leap", self.name)
        self.client.schedules.run("leap", self.name)

    def check(self):
        (schedule,) = self.client.schedules.list(self.name)
        assert schedule.last_run
        assert self.values() == [b"run"]


class KeptTombstone(Part):
    """An expired tombstone that hides a value in another partition of a topic that has grown."""

    level = 14
    suffix = "-tombstone"

    def records(self):
        return {(record.partition, record.key, record.value) for record in self.read()}

    def write(self):
        prompt = {"segment.ms": "1", "delete.retention.ms": "1", "max.compaction.lag.ms": "1"}
        self.client.topics.create(self.name, partitions=1, configs={"cleanup.policy": "compact", **prompt})
        with self.client.producer() as producer:
            producer.send(self.name, "hidden", key="moved").result()
        self.client.topics.add_partitions(self.name, total=2)
        with self.client.producer() as producer:
            for key, value in ("moved", None), ("expired", None), ("last", "kept"):
                producer.send(self.name, value, key=key, partition=1).result()
        until(lambda: (1, b"expired", None) not in self.records())

    def check(self):
        assert self.records() == {(0, b"moved", b"hidden"), (1, b"moved", None), (1, b"last", b"kept")}


PARTS = (Log, Users, HeldMessage, AlteredTopic, Kafka, Queues, AttachedQueue, Timers, Amqp, Transactions, Compacted)
PARTS += (TeamSettings, FollowingQueue, PausedSchedule, AmqpExtensions, ShareGroup, SwitchedGroup, Mirror)
PARTS += (LimitedQueue, CompressedTopic, Logins, Stream, Outbox)
PARTS += (KeptRows, KeyIndex, CeleryResults, RetriedMessage, TokenUsers)
PARTS += (RequestId, ConsumeGroup, MoveInFlight, Chord, MqttRetained, MqttSession, MqttWills, MqttShare)
PARTS += (GroupDeadLetter, MqttExactResume, MqttFleet, WrongTimestamp, ArchiverGroup)
PARTS += (NamedGroups, GeneratedGroups, MissedRecords, Mqtt3Sessions, Schemas)
PARTS += (ExhaustedLetter, ManualRun, KeptTombstone)
PARTS += (TemporaryGroup,)  # last, because its check waits for a timer


def run(action, name, level, addresses, *, restored=False, parts=PARTS, on_step=lambda _step: None):
    with quorumlog.connect(addresses["client"], **LOGIN) as client, ExitStack() as held:
        for part in (kind(client, addresses, name, held, restored) for kind in parts if kind.level <= level):
            on_step(f"{action} {type(part).__name__}")
            {"write": part.write, "hold": part.write, "check": part.check}[action]()
        if action == "hold":
            faulthandler.cancel_dump_traceback_later()
            print("written", flush=True)
            signal.pause()
        on_step("close")


def watch(step):
    """Name the step. If it hangs, print the stack of every thread, and exit."""
    print(f"sample: {step}", file=sys.stderr, flush=True)
    faulthandler.dump_traceback_later(PART_SECONDS_MAX, exit=True)


if __name__ == "__main__":
    watch("connect")
    run(sys.argv[1], sys.argv[2], int(sys.argv[3]), json.loads(sys.argv[4]), on_step=watch)
