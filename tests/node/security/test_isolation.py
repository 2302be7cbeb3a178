"""On three nodes, the team shop makes random calls over all protocols and the console, and cannot reach the team bank.

Shop knows the names in BANK, and all topic and timer ids. Bank's other names, and all its values, contain SECRET.
"""

import os
import random
import re
import threading
from collections import Counter
from contextlib import ExitStack

import grpc
import pika
import pytest
from pika.exceptions import AMQPError

from quorumlog.common.acls import Acl
from quorumlog.console.routes import API, PAGES
from quorumlog.core.handles import Handle
from quorumlog.proto.amqp_fields import encode_properties, encode_table, short_string
from tests.console.web import Http, console_address
from tests.harness.waiting import WAIT, until
from tests.node.security.operations import AMQP, GRPC, KAFKA, kafka_version, leaves
from tests.node.security.site import METHODS, PASSWORD, Site

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600)]

SEED = int(os.environ.get("TEAMS_SEED", "1"))
ROUNDS = 3
SECRET = "s3cr3t"
BANK = ["bank.log", "bank.jobs"]
NAMES = [*BANK, "shop.log", "shop.jobs", "shop.wait", "shared"]
PLACEHOLDER = re.compile(r"[tqgxenk]\d?|on-t|new|old|auto|joined")
"""The resource names in the tables of test_matrix."""


def set_up_team(site, team, mark):
    """Each kind of resource, under names that the other team knows, and linked to ones that contain `mark`."""
    site.native.users.create(user := f"{team}-{mark}", PASSWORD)
    site.native.amqp.create_vhost(team)
    acls = [acl for prefix in (f"{team}.", f"/{team}/") for acl in Acl.for_role(user, "admin", None, prefix, True)]
    site.native.acls.add([*acls, Acl(user, "write", "topic", "shared")])
    log, jobs, hidden = f"{team}.log", f"{team}.jobs", f"{team}.{mark}"
    for vhost in "/", team:
        with site.amqp(user, vhost=vhost) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare(hidden, durable=True)
            for exchange in log, hidden:
                channel.exchange_declare(exchange, "fanout", durable=True)
                channel.queue_bind(hidden, exchange, mark)
            channel.basic_publish(log, mark, mark)
    with site.client(user) as client, client.producer() as producer:
        client.topics.create(log, partitions=1)
        client.queues.create(jobs, dead_letters=hidden)
        for name in log, jobs, hidden:
            producer.send(name, mark).result(WAIT)
            client.groups.reset(name, hidden, to="earliest")
        for name in log, hidden:
            client.schedules.put(name, "shared", mark, cron="0 0 29 2 *")
        half = producer.prepare("shared", mark, checker="c", check_after="1ms")
        return user, [half.id, producer.send("shared", mark, delay="1h").result(WAIT).handle]


def state_of_bank(site):
    admin, topology = site.native, site.native.amqp.describe()
    topics, queues = (
        [one.name for one in kind.list() if one.name.startswith(("bank.", "amqp.bank."))]
        for kind in (admin.topics, admin.queues)
    )
    return [
        [(name, admin.topics.describe(name).config_entries, admin.offsets(name, at="latest")) for name in topics],
        [admin.offsets(name, at="earliest") for name in topics],
        [[one.value for one in admin.queues.peek(name)] for name in queues],
        [one for one in admin.queues.list() if one.name in queues],
        [admin.groups.describe(name).offsets for name in (*BANK, f"bank.{SECRET}")],
        [one for one in admin.schedules.list("shared") if one.name in ("bank.log", f"bank.{SECRET}")],
        [one for one in (*topology.exchanges, *topology.queues) if is_banks(one.vhost, one.name)],
        [one for one in topology.bindings if is_banks(one.vhost, one.source) or is_banks(one.vhost, one.destination)],
        admin.acls.export_state(),
    ]


def is_banks(vhost, name):
    return vhost == "bank" or (vhost == "/" and name.startswith("bank."))


class Shop:
    """Each call returns its answers. gRPC and Kafka requests go to every node, so that one reaches the leader."""

    def __init__(self, site, user, stack):
        self.site, self.user, self.rng = site, user, random.Random(SEED)
        self.channels = [stack.enter_context(grpc.insecure_channel(one.client_address)) for one in site.processes]
        self.wires = [stack.enter_context(site.kafka_login(user, node)) for node in site.nodes]
        self.http = Http(console_address(site, 1), f"{user}:{PASSWORD}")
        self.topic_ids = [one.topic_id for one in site.rpc("Metadata", "admin").topics]

    def vary(self, value, by_id=False):
        if isinstance(value, dict):
            varied = {key: self.vary(one, by_id) for key, one in value.items()}
            if by_id and value.get("topic") == "t" and "name" not in value and self.rng.random() < 0.3:
                varied["topic_id"] = self.rng.choice(self.topic_ids)
            return varied
        if isinstance(value, list):
            return [self.vary(one, by_id) for one in value]
        return self.rng.choice(NAMES) if isinstance(value, str) and PLACEHOLDER.fullmatch(value) else value

    def grpc(self, name, fields):
        fields, answers, answered = self.vary(fields, by_id=True), [], threading.Event()

        def requests():
            yield fields
            answered.wait()

        for channel in self.channels:
            try:
                if METHODS[name].client_streaming:  # a stream with nothing to deliver stays silent
                    answers.append(next(self.site.invoke(name, self.user, requests(), channel=channel, timeout=1), ""))
                else:
                    answers.append(self.site.invoke(name, self.user, fields, channel=channel))
            except grpc.RpcError as error:
                answers.append((error.details(), error.trailing_metadata()))
        answered.set()
        return answers

    def kafka(self, name, fields):
        fields, version = self.vary(fields), kafka_version(name)
        answers = leaves([wire.call(name, version, **fields) for wire in self.wires])
        return [bytes(one) if isinstance(one, memoryview) else one for one in answers]

    def amqp(self, method, fields):
        fields, answers = self.vary(fields), []
        vhost, node = self.rng.choice(["/", "/", "/", "shop", "bank"]), self.rng.randint(1, 3)
        if method == "basic_publish":
            fields["properties"] = pika.BasicProperties(headers=self.vary({self.rng.choice(["CC", "BCC"]): ["q"]}))
        if method == "basic_consume":
            fields["on_message_callback"] = lambda *delivery: answers.append(delivery)
        try:
            with self.site.amqp(self.user, vhost=vhost, node=node) as connection:
                assert vhost != "bank"
                channel = connection.channel()
                channel.confirm_delivery()
                answers.append(getattr(channel, method)(**fields))
                connection.process_data_events(0.1 * (method == "basic_consume"))
        except AMQPError as error:
            answers.append(error)
        return answers

    def console(self, method, path, parameters):
        path = re.sub("{(node|partition)}", "1", path)
        path = re.sub("{.*?}", lambda _: self.rng.choice(NAMES), path)
        known = self.vary({"name": "t", "topic": "t", "to": "t", "value": "v", "partitions": 2})
        known |= {"to": "latest"} if path.endswith("reset") else {}
        body = None if method == "GET" else {name: known[name] for name in parameters.split() if name in known}
        return self.http(f"{method} {path}", body, status=None)


def indirect_calls(handles):
    """Beyond one call of each operation: patterns, forged headers, and the timers of a shared topic."""
    envelope = (
        b"\0" + short_string(b"bank.log") + encode_properties({"headers": encode_table({"CC": BANK, "BCC": BANK})})
    )
    forged = {"records": [{"value": b"v", "headers": [{"name": "ql-amqp", "value": envelope}]}]}
    schedule = {"rows": forged, "schedule": {"name": "bank.log", "cron": "@daily"}}
    join = {"group_id": "shop.all", "member_id": "m", "rebalance_timeout_ms": 9000, "subscribed_topic_regex": ".*"}
    timers = [{action: Handle.parse(one).timer_id} for one in handles for action in ("cancel", "commit")]
    return [
        ("grpc", "ProduceOnce", {"batches": [{"topic": "shop.relay", "rows": forged}]}),
        ("grpc", "ProduceOnce", {"batches": [{"topic": "shared", "delayed": schedule}]}),
        *(("grpc", "Resolve", {"topic": "shared"} | one) for one in (*timers, {"delete_schedule": "bank.log"})),
        ("grpc", "ListSchedules", {"topic": "shared"}),
        ("grpc", "ListSchedules", {"topic": "shared", "record_of": "bank.log"}),
        ("grpc", "ListDelayed", {"topic": "shared"}),
        ("grpc", "RedriveQueue", {"queue": "bank.jobs", "single": True, "discard": True}),
        ("grpc", "RedriveQueue", {"queue": "bank.jobs", "single": True, "to": "shop.log"}),
        ("grpc", "Metadata", {}),
        ("grpc", "DescribeGroup", {"group": "shop.all"}),
        ("kafka", "Metadata", {"topics": None}),
        ("kafka", "ConsumerGroupHeartbeat", join),
        ("kafka", "ConsumerGroupDescribe", {"group_ids": ["shop.all"]}),
    ]


@pytest.mark.sweep(quick=0)
def test_random_calls_neither_see_nor_change_another_team():
    with Site(3) as site, ExitStack() as stack:
        site.native.topics.create("shared", partitions=1)
        (_, handles), (user, _) = set_up_team(site, "bank", SECRET), set_up_team(site, "shop", "visible")
        with site.amqp("admin") as operator, site.amqp(user) as connection:
            operator.channel().exchange_declare("shop.topics", "fanout")
            operator.channel().exchange_bind("ql.topics", "shop.topics")
            arguments = {"x-message-ttl": 1, "x-dead-letter-exchange": "shop.topics"}
            connection.channel().queue_declare("shop.relay", arguments=arguments)
        before, shop, own_seen = state_of_bank(site), Shop(site, user, stack), Counter()
        calls = ROUNDS * [
            *(("grpc", name, case[0]) for name, case in GRPC.items()),
            *(("kafka", name, case[0]) for name, case in KAFKA.items() if not name.startswith("Sasl")),
            *(("amqp", *case[:2]) for case in AMQP),
            ("amqp", "basic_get", {"queue": "shop.visible"}),
            *(("console", one.method, one.path, one.parameters) for one in (*API, *PAGES)),
            *indirect_calls(handles),
        ]
        shop.rng.shuffle(calls)
        for protocol, *call in calls:
            answer = repr(getattr(shop, protocol)(*call))
            assert call[0] != "Resolve" or "cancel" not in call[1] or "CANCELLED" not in answer
            assert SECRET not in answer, (SEED, call)
            own_seen[protocol] += "visible" in answer.replace(user, "")
        assert all(own_seen.values()), f"the same search must find shop's own data: {own_seen}"
        until(lambda: not site.native.queues.peek("shop.relay"))
        assert state_of_bank(site) == before
        assert until(lambda: SECRET in repr(Shop(site, "admin", stack).grpc("Checks", {"checker": "c"})))
        assert all(map(site.native.cancel, handles))
        assert "Traceback" not in site.logs()
