"""What the node does for a user stays within that user's permissions, also later and indirectly."""

import argparse
import re
import shlex
from contextlib import closing, suppress

import grpc
import pika
import pytest
from pika.exceptions import AMQPError, ChannelClosedByBroker, ProbableAccessDeniedError, UnroutableError

from quorumlog import DeliveryFailed, NotAuthorized
from quorumlog.cli.commands import security as commands
from quorumlog.cli.main import main
from quorumlog.common.acls import acl_to_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_properties, encode_table, short_string
from quorumlog.proto.names import group_queue_name
from tests.console.web import Http
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.security.site import CREDENTIALS, PASSWORD, Site, acl_of
from tests.node.security.teams import send, team

pytestmark = [pytest.mark.slow, pytest.mark.processes]

DLX, KEY = "x-dead-letter-exchange", "x-dead-letter-routing-key"
KINDS = "topic", "exchange"


@pytest.fixture
def amqp(site):
    """Opens channels with confirms."""
    connections = []

    def channel(user, vhost="/"):
        connections.append(site.amqp(user, vhost=vhost))
        opened = connections[-1].channel()
        opened.confirm_delivery()
        return opened

    yield channel
    for connection in connections:
        with suppress(AMQPError):
            connection.close()


def new_vhost(site):
    site.native.amqp.create_vhost(name := fresh("vhost"))
    return name


def is_routed(channel, exchange, key="", body=b"v"):
    try:
        channel.basic_publish(exchange, key, body, mandatory=True)
    except UnroutableError:
        return False
    return True


def next_body(channel, queue):
    return until(lambda: channel.basic_get(queue, auto_ack=True)[2])


def test_a_virtual_host_opens_only_with_a_permission_in_it(site, amqp):
    name = new_vhost(site)
    denied = f"read topic /{name}/q", f"!all topic /{name}/*"
    for grants in (), [f"all topic /{name}2/*"], [f"all topic {name}*"], ["all group", "describe cluster"], denied:
        with pytest.raises(ProbableAccessDeniedError, match="530"):
            amqp(site.user(*grants), name)
    for other in "/", "missing":
        with pytest.raises(ProbableAccessDeniedError, match=r"530.*refused"):
            amqp(team(site, f"/{name}/"), other)
    for grant in f"read topic /{name}/q", "write exchange /vhost*", "read topic":
        channel = amqp(user := site.user(grant), name)
        channel.queue_declare("", exclusive=True)
        site.native.acls.remove(acl_of(user, grant))
        with pytest.raises(ChannelClosedByBroker, match="403"):
            channel.queue_declare("", exclusive=True)


def test_the_owner_of_a_virtual_host_routes_to_its_default_exchange(site, amqp):
    name = new_vhost(site)
    amqp("admin", name).queue_declare("closed", auto_delete=True)
    channel = amqp(team(site, f"/{name}/", f"!write topic /{name}/closed"), name)
    channel.queue_declare("work", auto_delete=True)
    channel.queue_declare("wait", durable=True, arguments={"x-message-ttl": 1, DLX: ""})
    channel.queue_bind("wait", "amq.fanout")
    channel.basic_publish("amq.fanout", "work", b"again")
    assert next_body(channel, "work") == b"again"
    channel.exchange_declare("e", arguments={"alternate-exchange": ""})
    assert [is_routed(channel, "e", key) for key in ("work", "closed")] == [True, False]


def test_a_policy_needs_the_whole_virtual_host_and_routes_within_its_makers_rights(site, amqp, client):
    name, route = new_vhost(site), {"message-ttl": 0, "dead-letter-exchange": ""}
    for user in (
        team(site, f"/{name}/w"),
        team(site, f"/{name}/", f"!all topic /{name}/secret"),
        site.user(f"alter-configs topic /{name}/*"),
    ):
        with pytest.raises(NotAuthorized):
            client(user).amqp.set_policy("p", "wait", route, vhost=name)
    channel, maker = amqp("admin", name), client(team(site, f"/{name}/", f"!write topic /{name}/closed"))
    for queue in "wait", "work", "closed":
        channel.queue_declare(queue, auto_delete=True)
    channel.queue_bind("wait", "amq.fanout")
    maker.amqp.set_policy("p", "wait", route, vhost=name)
    for key in "closed", "work":
        channel.basic_publish("amq.fanout", key, b"v")
    assert (next_body(channel, "work"), channel.basic_get("closed")[2]) == (b"v", None)
    assert [len(one.amqp.describe().policies) for one in (maker, client(team(site, "other")))] == [1, 0]


def test_a_delayed_message_stays_within_the_rights_of_its_publisher_and_the_exchanges_maker(site, amqp):
    own, other, later = fresh("own"), fresh("other"), pika.BasicProperties(headers={"x-delay": 1})
    admin, channel = amqp("admin"), amqp(team(site, own))
    channel.exchange_declare(own, "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    admin.exchange_bind("ql.topics", own)
    for name in other, own:
        admin.queue_declare(name, durable=True)
        admin.basic_publish(own, name, b"v", later)
    assert (next_body(admin, own), admin.basic_get(other)[2]) == (b"v", None)
    with pytest.raises(ChannelClosedByBroker, match="403"):
        amqp(site.user(f"write exchange {own}")).basic_publish(own, own, b"v", later)


def test_a_direct_reply_stays_in_its_virtual_host(site, amqp):
    own, other = (amqp("admin", new_vhost(site)) for _ in range(2))
    own.queue_declare("rpc", exclusive=True)
    replies = own.consume("amq.rabbitmq.reply-to", auto_ack=True, inactivity_timeout=0.01)
    next(replies)
    own.basic_publish("", "rpc", b"?", pika.BasicProperties(reply_to="amq.rabbitmq.reply-to"))
    address = own.basic_get("rpc")[1].reply_to
    for key in address, address.rpartition(".")[0]:
        other.basic_publish("", key, b"forged")
    own.basic_publish("", address, b"real")
    assert until(lambda: next(replies)[2]) == b"real"


@pytest.mark.parametrize("destination", ["server-named", "durable", "exchange"])
def test_revoking_suspends_a_binding(site, amqp, destination):
    own, source, bank = fresh(), fresh(), amqp("admin")
    bank.exchange_declare(source, "fanout")
    shop = amqp(user := team(site, own, grant := f"read exchange {source}"))
    queue = shop.queue_declare(own if destination == "durable" else "", exclusive=destination != "durable").method.queue
    if destination == "exchange":
        shop.exchange_declare(own, "fanout")
        shop.exchange_bind(own, source)
    shop.queue_bind(queue, own if destination == "exchange" else source)
    assert is_routed(bank, source)
    messages = shop.consume(queue, auto_ack=True, inactivity_timeout=WAIT)
    assert next(messages)[2] == b"v"
    site.native.acls.remove(acl_of(user, grant))
    assert not is_routed(bank, source)
    assert any(source in one.subject for one in site.rpc("Status", "admin").findings)
    if destination == "server-named":
        with pytest.raises(ChannelClosedByBroker, match="403"):
            next(messages)
    site.native.acls.add(acl_of(user, grant))
    assert is_routed(bank, source)


def test_revoking_ends_a_consumer_that_gets_its_messages_directly(site, amqp):
    queue, bank = fresh(), amqp("admin")
    shop = amqp(user := team(site, fresh(), grant := f"read topic {queue}"))
    bank.queue_declare(queue, auto_delete=True)
    messages = shop.consume(queue, auto_ack=True, inactivity_timeout=0.05)

    def receive():
        bank.basic_publish("", queue, b"v")
        return next(messages)[2]

    until(lambda: [receive() for _ in range(5)] == [b"v"] * 5)
    site.native.acls.remove(acl_of(user, grant))
    with pytest.raises(ChannelClosedByBroker, match="403"):
        until(lambda: receive() == b"never")


@pytest.mark.parametrize("stopped", ["dead-letter exchange", "binding behind it", "binding of a delayed exchange"])
def test_accepted_messages_wait_while_the_route_of_a_deleted_user_is_stopped(site, amqp, stopped):
    own, bank = fresh(), amqp("admin")
    shop = amqp(leaver := team(site, own))
    is_delayed = "delayed" in stopped
    bank.exchange_declare(own, "x-delayed-message" if is_delayed else "fanout", arguments={"x-delayed-type": "fanout"})
    bank.queue_declare(own, durable=True)
    (bank if stopped == "dead-letter exchange" else shop).queue_bind(own, own)
    dying = shop if stopped == "dead-letter exchange" else bank
    dying.queue_declare(f"{own}.first", durable=True, arguments={DLX: own, "x-message-ttl": 0})
    site.native.users.delete(leaver)
    # It may do all that the route needs. No route passes to an administrator, so only its name could give it this one.
    grants = "all cluster", *(f"all {kind} {own}*" for kind in KINDS)
    namesake = [acl_to_wire(acl_of(leaver, grant)) for grant in grants]
    site.rpc("AlterSecurity", "admin", create_users=[{"name": leaver, "credentials": CREDENTIALS}], add_acls=namesake)

    if is_delayed:
        bank.basic_publish(own, "", b"v", pika.BasicProperties(headers={"x-delay": 1}))
    else:
        bank.basic_publish("", f"{own}.first", b"v")

    def findings():
        return [one for one in site.rpc("Status", "admin").findings if own in one.subject]

    until(lambda: any("SUSPENDED" not in one.code and "deleted" in str(one) for one in findings()))
    assert any("SUSPENDED" in one.code and leaver in one.message for one in findings())
    assert bank.basic_get(own)[2] is None
    team(site, own)
    assert next_body(bank, own) == b"v"


def test_deleting_a_user_shows_what_runs_as_that_user(site, amqp, client):
    own, shared = fresh(), fresh()
    shop = amqp(leaver := team(site, own, f"all topic {shared}", f"all exchange {shared}"))
    team(site, shared)
    for name in own, shared:
        shop.exchange_declare(name, "fanout")
        shop.queue_declare(name, durable=True)
        shop.queue_bind(name, name)
        shop.queue_bind(name, name, "listed with the first")
    site.native.topics.create(f"{own}.ticks", partitions=1)
    client(leaver).schedules.put("nightly", f"{own}.ticks", b"v", cron="@yearly")
    console = Http(site.node(1).address("console_address"), f"admin:{PASSWORD}")

    deny = {"principal": leaver, "operation": "write", "resource_type": "topic", "name": f"{own}*", "deny": True}
    suspended = [one for one in console("POST /api/acls", deny | {"dry_run": True})["effects"] if "suspended" in one]
    assert [("'nightly'" in one, f"exchange {own!r}" in one) for one in suspended] == [(True, False), (False, True)]

    preview = console(f"DELETE /api/users/{leaver}", {"dry_run": True})
    running = [(one["kind"], one["stops"]) for one in preview["running"]]
    assert running == [("schedule", True), ("route", True), ("route", False), ("connections", True)]
    assert (preview["effects"][-4:], preview["unknown"]) == ([one["text"] for one in preview["running"]], [])
    assert is_routed(amqp("admin"), own)

    assert console(f"DELETE /api/users/{leaver}")["running"][:3] == preview["running"][:3]
    assert [is_routed(amqp("admin"), name) for name in (own, shared)] == [False, True]
    (schedule,) = site.native.schedules.list(f"{own}.ticks")
    assert (schedule.suspended, schedule.owner) == (True, f"deleted:{leaver}")


def test_replacing_the_user_of_a_binding_loses_no_confirmed_publish(site, amqp):
    own, bank = fresh(), amqp("admin")
    bank.exchange_declare(own, "direct")
    bank.queue_declare(own)
    grants = f"read exchange {own}", f"read topic {own}", f"write topic {own}"
    amqp(old := site.user(*grants)).queue_bind(own, own, "bound")
    site.user(f"read topic {own}")  # who may not read the exchange
    site.native.users.delete(old)

    with pytest.raises(pika.exceptions.NackError):
        bank.basic_publish(own, "bound", b"nacked")
    bank.basic_publish(own, "never bound", b"unroutable")
    transacted = bank.connection.channel()
    transacted.tx_select()
    transacted.basic_publish(own, "bound", b"refused")
    with pytest.raises(ChannelClosedByBroker, match="406"):
        transacted.tx_commit()

    site.user(*grants)
    bank.basic_publish(own, "bound", b"v")
    assert next_body(bank, own) == b"v"


def test_a_binding_passes_from_a_deleted_user_to_the_owners_of_its_queue(site, amqp):
    own, source, bank = fresh(), fresh(), amqp("admin")
    bank.exchange_declare(source, "fanout")
    shop = amqp(first := team(site, own, grant := f"read exchange {source}"))
    shop.queue_declare(own)
    shop.queue_bind(own, source)
    site.native.users.delete(first)
    assert not is_routed(bank, source)
    second = team(site, own, grant)
    assert is_routed(bank, source)
    site.native.acls.remove(acl_of(second, grant))
    assert not is_routed(bank, source)
    bank.queue_bind(own, source, own)  # an administrator's binding depends on nobody
    assert is_routed(bank, source)


@pytest.mark.parametrize("route", ["default", "topics", "bound", "alternate"])
def test_no_header_steers_a_dead_letter_beyond_the_makers_permissions(site, amqp, client, route):
    own, other, admin = fresh(), fresh(), amqp("admin")
    for queue in other, own + ".out":
        admin.queue_declare(queue)
    admin.exchange_declare(own, "fanout", arguments={"alternate-exchange": ""})
    if route == "bound":
        admin.exchange_bind("ql.topics", own)
    shop = amqp(user := team(site, own))
    fixed = {"default": {DLX: "", KEY: own + ".out"}, "topics": {DLX: "ql.topics", KEY: own + ".out"}}
    shop.queue_declare(own, arguments={"x-message-ttl": 1, **fixed.get(route, {DLX: own})})
    properties = encode_properties({"headers": encode_table({"CC": [other, own + ".out"], "BCC": [other]})})
    key = short_string(other.encode())
    with client(user).producer() as producer:
        producer.send(own, b"v", headers={"ql-amqp": b"\0" + key + properties, "ql-amqp-bcc": key})
    assert next_body(shop, own + ".out") == b"v"
    admin.basic_publish("", other, b"first")
    assert next_body(admin, other) == b"first"


def test_revoking_ends_a_dead_letter_exchange(site, amqp):
    own, other, admin = fresh(), fresh(), amqp("admin")
    admin.exchange_declare(other, "fanout")
    admin.queue_declare(other, exclusive=True)
    admin.queue_bind(other, other)
    shop = amqp(user := team(site, own, grant := f"write exchange {other}"))
    # The nack of such a queue follows the dead letter.
    shop.queue_declare(own, arguments={"x-max-length": 0, "x-overflow": "reject-publish-dlx", DLX: other})
    for expected in b"v", None:
        with pytest.raises(pika.exceptions.NackError):
            shop.basic_publish("", own, b"v")
        assert admin.basic_get(other, auto_ack=True)[2] == expected
        site.native.acls.remove(acl_of(user, grant))


def test_at_least_once_letters_wait_while_their_exchange_is_forbidden(site, amqp):
    own, other, admin = fresh(), fresh(), amqp("admin")
    admin.exchange_declare(other, "fanout")
    admin.queue_declare(other, exclusive=True)
    admin.queue_bind(other, other)
    shop = amqp(user := team(site, own, grant := f"write exchange {other}"))
    shop.queue_declare(own, arguments={"x-message-ttl": 0, "x-dead-letter-strategy": "at-least-once", DLX: other})
    site.native.acls.remove(acl_of(user, grant))
    shop.basic_publish("", own, b"v")
    until(lambda: site.native.queues.describe(own).problems)
    assert admin.basic_get(other)[2] is None
    site.native.acls.add(acl_of(user, grant))
    assert next_body(admin, other) == b"v"


def test_dead_letters_wait_while_their_queue_is_forbidden(site, client):
    own, other = fresh(), fresh()
    site.native.queues.create(other)
    shop = client(user := team(site, own, grant := f"write topic {other}"))
    shop.queues.create(own, dead_letters=other, ttl="1ms")
    site.native.acls.remove(acl_of(user, grant))
    with shop.producer() as producer:
        producer.send(own, b"v")
    until(lambda: "no write permission" in str(site.rpc("DescribeQueue", user, queue=own)))
    assert not site.native.queues.peek(other)
    site.native.acls.add(acl_of(user, grant))
    until(lambda: site.native.queues.peek(other))


@pytest.mark.parametrize("suffix", [".dead", ".failed"])
def test_a_former_reader_gets_no_records_as_dead_letters(site, client, suffix):
    site.native.topics.create(topic := fresh(), partitions=1)
    shop = client(user := team(site, own := fresh(), grant := f"read topic {topic}"))
    shop.queues.create(own, topic=topic, follow_retention=True, ttl="1ms", dead_letters=own + suffix)
    site.native.acls.remove(acl_of(user, grant))
    with site.native.producer() as producer:
        producer.send(topic, b"v")
    until(lambda: site.native.queues.describe(own).problems or site.native.queues.peek(own + suffix))
    assert not site.native.queues.peek(own + suffix)
    site.native.acls.add(acl_of(user, grant))
    until(lambda: site.native.queues.peek(own + suffix))


def test_a_redrive_takes_no_letter_that_another_team_has_forged(site, amqp, client):
    own, other, dead = fresh(), fresh(), fresh()
    site.native.queues.create(other, dead_letters=dead)
    shop, forged = client(user := team(site, own, f"write topic {dead}")), {"ql-dead-queue": other}
    for options in {}, {"delay": "1ms"}:
        with pytest.raises((NotAuthorized, DeliveryFailed), match="ql-dead-queue"), shop.producer() as producer:
            producer.send(dead, b"forged", headers=forged, **options).result(WAIT)
    kafka, errors = site.producer(sasl_username=user, compression_type="gzip"), []
    kafka.produce(dead, bytes(1000), headers=forged, on_delivery=lambda error, _: errors.append(error))
    kafka.flush(WAIT)
    assert "AUTHORIZATION_FAILED" in str(errors)

    (channel := amqp(user)).basic_publish("", dead, b"forged", pika.BasicProperties(headers=forged))
    channel.queue_declare(own, arguments={"x-message-ttl": 1, DLX: "", KEY: dead})
    shop.queues.create(own + ".native", dead_letters=dead, ttl="1ms")
    with shop.producer() as producer:
        for name in own, own + ".native":
            producer.send(name, b"forged", headers=forged)
    with client(team(site, other, f"write topic {dead}")).producer() as producer:
        producer.send(dead, b"corrected", headers=forged)
    until(lambda: len(site.native.queues.peek(dead)) == 4)
    site.native.queues.redrive(other)
    assert [one.value for one in site.native.queues.peek(other)] == [b"corrected"]


def test_a_restore_keeps_the_owners_of_timers_and_routes(tmp_path, monkeypatch):
    monkeypatch.setenv("QUORUMLOG_USER", "admin")
    monkeypatch.setenv("QUORUMLOG_PASSWORD", PASSWORD)
    grants, folder = ("read exchange amq.fanout", "write exchange amq.topic", "write topic dead"), str(tmp_path / "b")
    with Site(1) as old:
        old.native.queues.create("dead")
        topic = old.topic()
        user, other = team(old, "shop.", f"write topic {topic}", *grants), old.user(f"write topic {topic}")
        with old.client(user) as predecessor:
            predecessor.schedules.put("former", topic, "v", cron="@daily")
        state = old.native.acls.export_state()
        old.native.users.delete(user)
        old.native.acls.import_state(state)
        with old.client(user) as shop, shop.producer() as producer, old.amqp(user) as connection:
            handles = [producer.prepare(topic, "v", checker="c").id]
            handles.append(producer.send(topic, "v", delay="1h").result(WAIT).handle)
            shop.schedules.put("daily", topic, "v", cron="@daily")
            shop.queues.create("shop.jobs", dead_letters="dead", ttl="1ms")
            (channel := connection.channel()).queue_declare("shop.copy", durable=True)
            channel.queue_bind("shop.copy", "amq.fanout")
            channel.exchange_declare("shop.out", durable=True, arguments={"alternate-exchange": "amq.topic"})
        assert main(["backup", "create", folder, "-b", old.bootstrap]) == 0
    with Site(1) as new:
        assert main(["backup", "restore", folder, "-b", new.bootstrap]) == 0
        with new.client(user) as shop, new.client(other) as stranger, new.amqp("admin") as connection:
            assert [len(one.schedules.list(topic)) for one in (shop, stranger)] == [1, 0]
            assert {one.name: one.suspended for one in new.native.schedules.list()} == {"daily": False, "former": True}
            for handle in handles:
                with pytest.raises(NotAuthorized, match="another user"):
                    stranger.cancel(handle)
                assert shop.cancel(handle)
            (channel := connection.channel()).confirm_delivery()
            channel.queue_bind("shop.copy", "amq.topic", "#")
            send(shop, "shop.jobs")
            until(lambda: new.native.queues.peek("dead"))
            for expected in True, False:
                assert is_routed(channel, "amq.fanout") == is_routed(channel, "shop.out") == expected
                new.native.acls.remove([acl_of(user, grant) for grant in grants])
            send(shop, "shop.jobs")
            until(lambda: "no write permission" in str(new.rpc("DescribeQueue", user, queue="shop.jobs")))


def test_timers_belong_to_their_sender(site, client):
    topic = site.topic()
    users = [site.user(f"{operation} topic {topic}") for operation in ("write", "write", "alter")]
    bank, shop, operator = map(client, users)
    with bank.producer() as producer:
        half = producer.prepare(topic, "salary", checker=topic, check_after="1ms")
        own, delayed = (producer.send(topic, "later", delay="1h").result(WAIT).handle for _ in range(2))
    bank.schedules.put("daily", topic, "v", cron="@daily")
    operator_put = site.native.schedules.put("daily", topic, "v", cron="@hourly")
    assert bank.schedules.list(topic) == operator.schedules.list(topic) == [operator_put]

    assert not site.rpc("Checks", users[1], checker=topic).records
    (timer_id,) = site.rpc("Checks", users[0], checker=topic).timer_ids
    assert not shop.schedules.list(topic)
    for user, match, withheld in (shop, {}, True), (operator, {"key": "k"}, True), (bank, {"key": "k"}, False):
        progress = []
        assert not user.delayed(topic, **match, progress=progress.append)
        assert progress[-1].withheld == withheld
    assert [(one.handle, one.value) for one in bank.delayed(topic)] == [(own, b"later"), (delayed, b"later")]
    assert [(one.handle, one.value) for one in operator.delayed(topic)] == [(own, None), (delayed, None)]
    with pytest.raises(grpc.RpcError, match="another user"):
        site.rpc("Resolve", users[1], topic=topic, pause_schedule="daily")
    for action in {"commit": timer_id}, {"delete_schedule": "daily"}, *({"cancel": timer_id + n} for n in (0, 1, 4)):
        with pytest.raises(grpc.RpcError, match="another user"):
            site.rpc("Resolve", users[1], topic=topic, **action)
    with pytest.raises(NotAuthorized, match="--operation alter"):
        shop.schedules.put("daily", topic, "mine", cron="@daily")
    with pytest.raises(grpc.RpcError, match="alter"):
        site.rpc("Resolve", users[1], topic=topic, cancel_delayed=True)
    forged = {"rows": {"records": [{}]}, "schedule": {"name": "daily", "cron": "@daily"}, "sender": users[0]}
    assert site.rpc("ProduceOnce", users[1], batches=[{"topic": topic, "delayed": forged}]).results[0].error.code

    assert bank.cancel(own)
    site.native.users.delete(users[0])
    assert operator.cancel(delayed)
    assert operator.cancel(half.id)
    assert operator.schedules.delete("daily", topic)


@pytest.mark.parametrize("protocol", ["consumer", pytest.param("classic", marks=pytest.mark.slow)])
def test_patterns_and_group_descriptions_show_only_permitted_topics(site, protocol):
    own, other, group = site.topic(), site.topic(), fresh("group")
    user, watcher = team(site, own, f"read group {group}"), site.user(f"describe group {group}")

    def descriptions(user):
        with site.kafka_login(user) as wire:
            (old,) = wire.call("DescribeGroups", 5, groups=[group])["groups"]
            new = wire.call("ConsumerGroupDescribe", 0, group_ids=[group])
        embedded = [bytes(one[name]) for one in old["members"] for name in ("member_metadata", "member_assignment")]
        return str([embedded, new, site.rpc("DescribeGroup", user, group=group)])

    with closing(site.consumer(group, sasl_username=user, group_protocol=protocol)) as consumer:
        consumer.subscribe(["^.*"])
        until(lambda: consumer.poll(0.05) or consumer.assignment())
        assert own in descriptions(user)
        assert other not in descriptions("admin")
        assert own not in descriptions(watcher)


def transact(client, name):
    with client.producer(transactional_id=name) as producer, producer.transaction():
        pass


def receive(reader):
    with reader:
        next(iter(reader))


NATIVE_CALLS = {
    "produce": send,
    "consume": lambda client, name: receive(client.consumer(name)),
    "group": lambda client, name: receive(client.consumer(name, group=name)),
    "work": lambda client, name: receive(client.worker(name)),
    "schedule": lambda client, name: client.schedules.put("s", name, "v", cron="@daily"),
    "create": lambda client, name: client.queues.create(name + "2"),
    "grow": lambda client, name: client.topics.add_partitions(name, total=2),
    "delete": lambda client, name: client.queues.delete(name),
    "transaction": transact,
    "configure": lambda client, name: client.topics.alter(name, set={"max.message.bytes": 1 << 20}),
    "reset": lambda client, name: client.groups.reset(name, name, to="earliest"),
    "users": lambda client, name: client.users.list(),
}
AMQP_CALLS = {
    "declare": lambda channel: channel.queue_declare("it's; $new", auto_delete=True),
    "server-named": lambda channel: channel.queue_declare("", auto_delete=True),
    "exchange": lambda channel: channel.exchange_declare("-x"),
    "bind": lambda channel: channel.queue_bind("hinted", "amq.topic"),
    "long": lambda channel: channel.exchange_declare("x" * 110),
}


def follow(site, hint):
    """Run the commands of a hint as the administrator."""
    commands.acl(parser := argparse.ArgumentParser())
    for command in hint[hint.index("quorumlog acl") :].split(" && "):
        words = shlex.split(command)[2:]
        getattr(site.native.acls, words[0])(commands._acls(parser.parse_args(words)))


@pytest.mark.parametrize("call", NATIVE_CALLS)
def test_the_command_in_a_refusal_is_enough(site, client, call):
    site.native.queues.create(name := fresh(), dead_letters=None)
    send(site.native, name)
    user = client(site.user(*[f"!all topic {name}*"] * (call == "produce")))
    with pytest.raises(NotAuthorized) as refused:
        NATIVE_CALLS[call](user, name)
    follow(site, refused.value.hint)
    NATIVE_CALLS[call](user, name)


@pytest.mark.parametrize("copies", [False, True])
@pytest.mark.parametrize("stranger", [False, True])
def test_a_refused_redrive_names_all_that_its_user_may_see(site, client, stranger, copies):
    site.native.queues.create(name := fresh(), dead_letters=(dead := fresh("hidden")))
    user, to = client(site.user(*[f"describe topic {name}"] * (not stranger))), site.topic() if copies else None
    for sees_queue in [False] * stranger + [True]:
        with pytest.raises(NotAuthorized) as refused:
            user.queues.redrive(name, to=to)
        assert (dead in str(refused.value)) == sees_queue
        follow(site, refused.value.hint)
    assert user.queues.redrive(name, to=to) == 0


def test_a_redrive_whose_lookup_is_denied_moves_nothing(site, client):
    site.native.queues.create(name := fresh(), dead_letters=(dead := fresh()))
    with site.native.producer() as producer:
        producer.send(dead, b"v", headers={"ql-dead-queue": name})
    user = client(site.user("all topic", f"!describe topic {dead}"))
    with pytest.raises(NotAuthorized) as refused:
        user.queues.redrive(name)
    follow(site, refused.value.hint)
    assert user.queues.redrive(name) == 1


@pytest.mark.parametrize("call", AMQP_CALLS)
def test_the_command_in_an_amqp_refusal_is_enough(site, amqp, call):
    amqp("admin").queue_declare("hinted")
    with pytest.raises(ProbableAccessDeniedError) as closed:
        amqp(user := site.user())
    follow(site, re.search(r"quorumlog acl[-\w. ]+", str(closed.value))[0])
    with pytest.raises(ChannelClosedByBroker) as refused:
        AMQP_CALLS[call](amqp(user))
    follow(site, refused.value.reply_text)
    AMQP_CALLS[call](amqp(user))


def test_one_dead_letter_is_taken_only_with_read_on_its_queue_and_write_on_its_target(site, client):
    name, target = fresh(), site.topic()
    site.native.queues.create(name, ttl="1ms")
    with site.native.producer() as producer:
        producer.send(name, "v")
    until(lambda: site.native.queues.peek(f"{name}.dead"))
    stranger = site.user(f"all topic {name}", f"write topic {name}.dead", f"write topic {target}")
    reader = site.user(f"read topic {name}.dead", f"read topic {target}")
    for user, action in (stranger, {"discard": True}), (stranger, {"to": target}), (reader, {"to": target}):
        with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
            site.rpc("RedriveQueue", user, queue=f"{name}.dead", single=True, **action)
    with pytest.raises(NotAuthorized):
        client(reader).queues.delete_dead_letter(f"{name}.dead", 0)
    cleaner = site.user(f"read topic {name}.dead", f"delete topic {name}.dead")
    assert client(cleaner).queues.delete_dead_letter(f"{name}.dead", 0)


def test_the_queue_of_a_group_needs_read_on_group_and_topic_and_cannot_burden_the_topic(site):
    def allowed(method, user, **fields):
        try:
            error = site.rpc(method, user, **fields).error
        except grpc.RpcError as refusal:
            return refusal.code() is not grpc.StatusCode.PERMISSION_DENIED
        return error.code != pb.NOT_AUTHORIZED

    site.native.topics.create(topic := fresh("topic"), partitions=1)
    grants, name = (f"read topic {topic}", "read group a:b"), group_queue_name("rocketmq", "a:b", topic)
    member, policy = site.user(*grants), {"follows_retention": True, "dead_letters": ""}
    strangers = [site.user(grants[0], "describe group a:b"), site.user(grants[1], f"describe topic {topic}")]
    create = {"name": name, "topic": topic, "group": "a:b", "group_type": "rocketmq"}
    for burden in ({"follows_retention": False}, {"max_length": 1}, {"dead_letters": "elsewhere"}):
        assert not allowed("CreateQueue", member, policy=policy | burden, **create)
    for method, fields in (
        ("CreateQueue", create | {"policy": policy}),
        ("Receive", {"source": {"queue": name}}),
        ("WatchQueue", {"queue": name}),
        ("AlterQueue", {"name": name, "fields": ["tags"]}),
    ):
        assert [allowed(method, user, **fields) for user in (*strangers, member)] == [False, False, True]
    assert not allowed("AlterQueue", member, name=name, fields=["tags", "max_length"])
    assert not allowed("DeleteQueue", member, name=name)
    with site.client(member) as client:
        assert client.queues.alter(name, tags=["eu"]).group == "a:b"
    with site.client(site.user(grants[0])) as client:
        assert client.queues.list() == []
    with site.client(site.user(grants[0], "delete group a:b")) as client:
        client.queues.delete(name)


def test_a_revocation_names_the_queues_that_still_give_dead_letters(site, capsys, caplog, monkeypatch):
    topic, mine, other = fresh("orders"), fresh("mine"), fresh("other")
    user = team(site, mine, read := f"read topic {topic}")
    site.native.topics.create(topic, partitions=1)
    site.native.queues.create(f"{other}-between", dead_letters=f"{mine}-last")
    for name, dead in (mine, f"{mine}.dead"), (other, f"{other}.dead"), (f"{other}-2", f"{other}-between"):
        site.native.queues.create(name, topic=topic, dead_letters=dead)
    monkeypatch.setenv("QUORUMLOG_PASSWORD", PASSWORD)

    def warnings(*words):
        assert main(["acl", *words, "--operation=read", "--topic", topic, "-b", site.bootstrap, "--user=admin"]) == 0
        return capsys.readouterr().err

    for words in ("remove", user), ("add", user, "--deny"), ("add", "*", "--deny"):
        assert re.findall(f"{user}.* from queue '(.*?)'", warnings(*words)) == [f"{mine}.dead", f"{mine}-last"]
        assert warnings(*(("add", user) if words[0] == "remove" else ("remove", *words[1:]))) == ""
    site.native.acls.add(acl_of(user, f"{read}*"))
    site.native.acls.remove(acl_of(user, read))
    assert ["another ACL" in one for one in until(lambda: caplog.messages)] == [True]


def test_dead_letters_through_an_exchange_are_named_by_doctor_and_a_revocation(site, amqp, caplog, capsys, monkeypatch):
    source, mine, channel = fresh("orders"), fresh("mine"), amqp("admin")
    user = team(site, mine, read := f"read topic {source}")
    channel.exchange_declare(source)
    channel.queue_declare(source, durable=True, arguments={DLX: source, KEY: "dead"})
    for key in "dead", "unused":
        channel.queue_declare(f"{mine}-{key}", durable=True)
        channel.queue_bind(f"{mine}-{key}", source, key)
    site.native.acls.remove(acl_of(user, read))
    # The blocking client logs from another thread.
    assert until(lambda: re.findall("from queue '(.*?)'", caplog.text)) == [f"{mine}-dead"]
    channel.basic_publish("", source, b"secret")
    channel.basic_reject(until(lambda: channel.basic_get(source)[0]).delivery_tag, requeue=False)
    assert next_body(amqp(user), f"{mine}-dead") == b"secret"
    monkeypatch.setenv("QUORUMLOG_PASSWORD", PASSWORD)
    main(["doctor", "-b", site.bootstrap, "--user=admin"])
    assert re.search(f"WARNING +queue {source}:", capsys.readouterr().out)


def test_a_schedule_that_a_revocation_has_suspended_is_reported(site, client):
    def reported():
        return [one.severity for one in site.native.cluster.status().nodes[0].findings if one.subject == f"{topic}[0]"]

    site.native.topics.create(topic := fresh("reports"), partitions=1)
    user = site.user(write := f"write topic {topic}")
    client(user).schedules.put("leap", topic, "x", cron="0 3 29 2 *")
    assert reported() == []
    assert not site.native.schedules.list(topic)[0].suspended
    site.native.acls.remove(acl_of(user, write))
    assert site.native.schedules.list(topic)[0].suspended
    assert reported() == ["WARNING"]
