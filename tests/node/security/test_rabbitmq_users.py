"""Users with RabbitMQ's tags and patterns, made through the management API of a real node."""

import json
from urllib.parse import quote

import pika
import pytest
from pika.exceptions import AMQPConnectionError, ChannelClosedByBroker

from quorumlog import NotAuthorized, QuorumlogError
from quorumlog.cli.main import main
from tests.console.web import Http, console_address
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.batches import batch_of, produce
from tests.node.listeners.kafka.cluster import fresh
from tests.node.security.rabbitmq_table import check_table, declare, is_allowed
from tests.node.security.site import PASSWORD, acl_of
from tests.tools.definitions.sample import user as hashed_user

pytestmark = [pytest.mark.slow, pytest.mark.processes]
EVERYTHING = dict.fromkeys(("configure", "write", "read"), ".*")
STREAM = {"x-queue-type": "stream"}


def api(site, user="admin", password=PASSWORD, port="management_address"):
    return Http(console_address(site, 1, port), f"{user}:{password}")


def permit(site, user, vhost, configure="", write="", read=""):
    http, patterns = api(site), {"configure": configure, "write": write, "read": read}
    answer = http(f"PUT /api/permissions/{quote(vhost, safe='')}/{user}", patterns, None)
    assert http.status in (201, 204), answer
    return user


def tagged(site, tags):
    api(site)(f"PUT /api/users/{(user := site.user())}", {"tags": tags}, 204)
    return user


def publishing(exchange, key, **properties):
    return lambda on: on.basic_publish(exchange, key, b"secret", pika.BasicProperties(**properties), mandatory=True)


@pytest.fixture
def vhost(site):
    site.native.amqp.create_vhost(name := fresh("vhost"))
    with site.amqp("admin", vhost=name) as connection:
        declare(connection.channel())
    return name


def test_each_operation_needs_what_it_needs_on_rabbitmq(site, vhost):
    user = permit(site, site.user(), vhost)
    with site.amqp(user, vhost=vhost) as connection:
        check_table(connection, lambda **patterns: permit(site, user, vhost, **patterns))


def test_a_binding_needs_no_default_exchange_and_a_revocation_stops_its_consumer(site, vhost):
    user = permit(site, site.user(), vhost, write="^[qy]$", read="^[qy]$")
    with site.amqp(user, vhost=vhost) as connection:
        (channel := connection.channel()).queue_bind("q", "y", "k")
        assert is_allowed(connection, publishing("y", "k"))
        messages = channel.consume("q", inactivity_timeout=WAIT)
        assert next(messages)[2] == b"secret"
        api(site)(f"DELETE /api/permissions/{vhost}/{user}", status=204)
        with pytest.raises(ChannelClosedByBroker, match="403"):
            next(messages)
    with pytest.raises(AMQPConnectionError, match="530"):
        site.amqp(user, vhost=vhost)


def test_patterns_cover_streams_but_no_other_topic_or_work_queue(site):
    user = permit(site, site.user(), "/", **EVERYTHING)
    site.native.topics.create("payroll")
    site.native.queues.create("jobs")

    def dead_letters(exchange, key=None):
        arguments = {"x-dead-letter-exchange": exchange, "x-message-ttl": 0}
        arguments |= {"x-dead-letter-routing-key": key} if key else {}
        return lambda on: on.queue_declare("dying", durable=True, arguments=arguments)

    with site.amqp(user) as connection:
        for operation in (
            publishing("", "jobs"),
            publishing("ql.topics", "payroll"),
            dead_letters("", "jobs"),
            dead_letters("ql.topics", "payroll"),
            dead_letters("ql.topics"),
            lambda on: on.queue_bind("jobs", "amq.fanout"),
            lambda on: on.exchange_bind("ql.topics", "amq.fanout"),
            lambda on: on.exchange_declare("e", arguments={"alternate-exchange": "ql.topics"}),
            lambda on: on.queue_declare("jobs", passive=True),
            lambda on: on.queue_declare("payroll", durable=True, arguments=STREAM),
        ):
            assert not is_allowed(connection, operation)
    with site.amqp(user) as connection, site.client(user) as client:
        (channel := connection.channel()).queue_declare("log", durable=True, arguments=STREAM)
        assert [one.name for one in client.topics.list()] == ["log"]
        dead_letters("")(channel)
        channel.queue_bind("dying", "amq.fanout")
        for key in "jobs", "log":
            assert is_allowed(connection, publishing("amq.fanout", key))
        channel.basic_qos(prefetch_count=1)
        assert next(channel.consume("log", arguments={"x-stream-offset": 0}, inactivity_timeout=WAIT))[2] == b"secret"
        assert site.native.activity.queues("jobs")[0].ready == 0
        site.native.acls.add(acl_of(user, "write topic jobs"))
        assert is_allowed(connection, publishing("", "jobs"))


def test_a_reader_of_a_stream_cannot_trim_it_and_a_revocation_stops_it(site, vhost):
    site.native.amqp.declare_queue("log", arguments=STREAM, vhost=vhost)
    site.native.amqp.publish("", "log", b"secret", vhost=vhost)
    topic = site.native.activity.queues("log", vhost=vhost)[0].topic
    user = permit(site, site.user(), vhost, write=".*", read=".*")
    with site.amqp(user, vhost=vhost) as connection, site.client(user) as client:
        for call in (
            lambda: client.topics.delete(topic),
            lambda: client.topics.delete_records(topic, before={0: 1}),
            lambda: client.topics.alter(topic, set={"retention.ms": "1"}),
            lambda: client.amqp.set_policy("short", "", {"max-age": "1s"}, vhost=vhost),
            lambda: client.amqp.delete_queue("log", vhost=vhost),
        ):
            with pytest.raises(NotAuthorized):
                call()
        (channel := connection.channel()).basic_qos(prefetch_count=9)
        messages = channel.consume("log", arguments={"x-stream-offset": 0}, inactivity_timeout=WAIT)
        assert next(messages)[2] == b"secret"
        permit(site, user, vhost, read="^q$")
        with pytest.raises(ChannelClosedByBroker, match="403"):
            next(messages)


def dying_queue(channel, exchange, key=None):
    """Return the name of a new fanout exchange, and of its queue, in which each message dies at once."""
    arguments = {"x-dead-letter-exchange": exchange, "x-message-ttl": 0}
    channel.exchange_declare(name := fresh("dying"), "fanout")
    channel.queue_declare(name, durable=True, arguments=arguments | ({"x-dead-letter-routing-key": key} if key else {}))
    channel.queue_bind(name, name)
    return name


def test_patterns_borrow_no_acls_from_the_maker_of_a_route(site):
    user = permit(site, site.user(), "/", **EVERYTHING)
    site.native.queues.create(jobs := fresh("jobs"))
    with site.amqp("admin") as connection:
        entries = [dying_queue(channel := connection.channel(), ""), dying_queue(channel, "ql.topics")]
        channel.exchange_declare("spare", arguments={"alternate-exchange": ""})
        channel.exchange_declare("late", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        channel.queue_bind(entries[0], "late")
        entries += ["spare", "late", dying_queue(channel, entries[0])]
        channel.queue_bind(jobs, "amq.direct", jobs)
        fixed = dying_queue(channel, "", jobs)
    with site.amqp(user) as connection, site.client(user) as client:
        assert is_allowed(connection, publishing(dying_queue(connection.channel(), entries[0], jobs), "dropped"))
        for entry in entries:
            assert not is_allowed(connection, publishing(entry, jobs, headers={"x-delay": 1}))
            assert not is_allowed(connection, publishing(entry, "k", headers={"BCC": [jobs]}))
        with pytest.raises(QuorumlogError, match="no write permission"), client.producer() as producer:
            producer.send(entries[0], b"secret").result()
        for exchange, key in ("", entries[0]), ("amq.direct", jobs), (fixed, jobs):
            assert is_allowed(connection, publishing(exchange, key))
    with site.amqp(site.user(f"write exchange {entries[0]}")) as connection:  # as in release 0.3
        assert is_allowed(connection, publishing(entries[0], jobs))
    until(lambda: site.native.activity.queues(jobs)[0].ready >= 3)
    site.native.users.delete(user)
    assert site.native.activity.queues(jobs)[0].ready == 3


def test_a_policy_lends_no_acls_over_amqp_or_kafka(site):
    user, name = permit(site, site.user(), "/", **EVERYTHING), fresh("governed")
    site.native.queues.create(jobs := fresh("jobs"))
    with site.amqp(user) as connection, site.kafka_login(user) as wire:
        (channel := connection.channel()).exchange_declare(name, "direct")
        channel.queue_declare(name, durable=True)
        channel.queue_bind(name, name, name)
        for definition, amqp_allows, kafka_error in (
            ({"dead-letter-exchange": ""}, False, 29),  # TOPIC_AUTHORIZATION_FAILED
            ({"dead-letter-exchange": "", "dead-letter-routing-key": jobs}, True, 0),
            ({"dead-letter-exchange": "amq.direct"}, True, 0),
        ):
            api(site)(f"PUT /api/policies/%2F/{name}", {"pattern": f"^{name}$", "definition": definition}, None)
            assert is_allowed(connection, publishing(name, name))
            assert is_allowed(connection, publishing(name, name, headers={"CC": [jobs]})) == amqp_allows
            assert produce(wire, name, batch_of())[0] == kafka_error


@pytest.mark.parametrize("maker", ["admin", None])
def test_retries_and_alternates_work_with_a_key_that_is_also_a_topic(site, maker):
    user, key, work = permit(site, site.user(), "/", **EVERYTHING), site.topic(), fresh("work")
    with site.amqp(maker or user) as connection:
        (channel := connection.channel()).exchange_declare(work, "topic")
        retry, by_name = dying_queue(channel, work), dying_queue(channel, "")
        channel.queue_declare(work, durable=True, arguments={"x-dead-letter-exchange": retry})
        channel.queue_bind(work, work, "#")
        channel.exchange_declare(front := fresh("front"), arguments={"alternate-exchange": work})
        routes = [(work, key), (retry, key), (front, key), (dying_queue(channel, "", work), key), (by_name, work)]
    with site.amqp(user) as connection:
        assert all(is_allowed(connection, publishing(*route)) for route in routes)
    until(lambda: site.native.activity.queues(work)[0].ready == len(routes))


def test_deleting_its_maker_opens_no_work_queue_to_a_route(site):
    user = permit(site, site.user(), "/", **EVERYTHING)
    site.native.queues.create(jobs := fresh("jobs"))
    with site.amqp(user) as connection:
        entry = dying_queue(channel := connection.channel(), "")
        channel.queue_declare(own := fresh("own"), durable=True)
    site.user(f"all exchange {entry}", *(f"all topic {name}" for name in (entry, own, jobs)))  # its next owner
    site.native.users.delete(user)
    site.native.amqp.publish(entry, jobs, b"secret", properties={"headers": {"CC": [own]}})
    until(lambda: site.native.activity.queues(own)[0].ready == 1)
    assert site.native.activity.queues(jobs)[0].ready == 0


def test_narrowing_a_permission_removes_the_acls_that_an_import_left_beside_it(site, vhost):
    user = site.user(f"read topic /{vhost}/*")
    api(site)("POST /api/definitions", {"permissions": [{"user": user, "vhost": vhost, **EVERYTHING}]}, 204)
    with site.amqp(permit(site, user, vhost, read="^other$"), vhost=vhost) as connection:
        assert not is_allowed(connection, lambda on: on.basic_get("q"))


def test_the_tag_administrator_is_enough_to_import_a_new_vhost(site):
    http, queue = api(site, tagged(site, "administrator")), {"vhost": "moved", "name": "q", "durable": True}
    http("POST /api/definitions", {"vhosts": [{"name": "moved"}], "queues": [queue]}, 204)
    assert http("GET /api/queues/moved/q")["durable"]


def test_an_importer_ends_with_the_permission_that_the_file_gives_it(site):
    http, vhost = api(site, user := tagged(site, "administrator")), fresh("moved")
    permission = {"user": user, "vhost": vhost, "configure": ".*", "write": "", "read": ""}
    http("POST /api/definitions", {"vhosts": [{"name": vhost}], "permissions": [permission]}, 204)
    assert http(f"GET /api/permissions/{vhost}/{user}") == permission


def test_a_monitoring_user_sees_counts_but_no_message(site, vhost):
    http, queue = api(site, user := tagged(site, "monitoring")), f"/api/queues/{vhost}/q"
    with site.amqp("admin", vhost=vhost) as connection:
        assert is_allowed(connection, publishing("x", "k"))
        until(lambda: http(f"GET {queue}")["messages"] == 1)
        assert "admin" in [one["user"] for one in http("GET /api/connections")]
    assert http("GET /api/whoami") == {"name": user, "tags": ["monitoring"]}
    for path in "overview", "nodes", f"vhosts/{vhost}", f"exchanges/{vhost}/x", "health/checks/alarms":
        assert http(f"GET /api/{path}")
    http(f"POST {queue}/get", {"count": 1, "ackmode": "ack_requeue_true"}, 401)
    for request in f"DELETE {queue}/contents", f"DELETE {queue}", "GET /api/users", "GET /api/definitions":
        http(request, status=401)
    with site.client(user) as client, pytest.raises(NotAuthorized):
        client.queues.peek(client.activity.queues("q", vhost=vhost)[0].stored_as)
    with pytest.raises(AMQPConnectionError, match="530"):
        site.amqp(user, vhost=vhost)


def test_the_other_tags(site, vhost):
    policy = {"pattern": "^q", "definition": {"max-length": 9}}
    for tags, queues, status in ("", 0, 401), ("management", 1, 401), ("policymaker", 1, 201):
        http = api(site, permit(site, tagged(site, tags), vhost))
        assert len(http("GET /api/queues")) == queues
        http(f"PUT /api/policies/{vhost}/p", policy, status)
        http("PUT /api/policies/%2F/p", policy, 401)
    with site.amqp(user := permit(site, tagged(site, "impersonator"), vhost, write="x"), vhost=vhost) as connection:
        assert is_allowed(connection, publishing("x", "k", user_id="another"))
        api(site)(f"PUT /api/users/{user}", {"tags": "administrator"}, 204)
        with pytest.raises(ChannelClosedByBroker, match="406"):
            is_allowed(connection, publishing("x", "k", user_id="another"))
    http = api(site, user)
    http("PUT /api/vhosts/own", {}, 201)
    http("PUT /api/queues/own/q", {}, 201)
    for name in "own", vhost:
        http(f"DELETE /api/vhosts/{name}", status=204)
    site.native.amqp.create_vhost("own")
    assert http(f"GET /api/users/{user}/permissions") == []


def test_a_topic_permission_limits_routing_keys(site, vhost):
    http, user = api(site), permit(site, site.user(), vhost, **EVERYTHING)
    path, limit = f"/api/topic-permissions/{vhost}/{user}", {"exchange": "x", "write": "^{username}$", "read": "^eu"}
    with site.amqp(user, vhost=vhost) as connection:
        assert is_allowed(connection, publishing("x", "us"))
        http(f"PUT {path}", limit, 201)
        assert http(f"GET {path}") == [limit | {"user": user, "vhost": vhost}]
        assert is_allowed(connection, publishing("x", user))
        assert not is_allowed(connection, publishing("x", "us"))
        assert not is_allowed(connection, publishing("x", user, headers={"BCC": ["us"]}))
        assert is_allowed(connection, lambda on: on.queue_bind("q", "x", "eu.#"))
        assert not is_allowed(connection, lambda on: on.queue_bind("q", "x", "#"))
        http(f"DELETE {path}/x", status=204)
        assert is_allowed(connection, publishing("x", "us"))


def test_a_user_reads_back_as_written_and_a_second_run_changes_nothing(site):
    http, body = api(site), hashed_user("eve", "policymaker", "own-tag", "management")
    http("PUT /api/users/eve", {"password_hash": "", "tags": ""}, 201)
    api(site, "eve")("GET /api/whoami", status=401)
    http("PUT /api/users/eve", body, 204)
    site.amqp(permit(site, "eve", "/", read="a|b"), "eve-pässword").close()
    before = site.native.acls.export_state()
    for again in body, {"password": "eve-pässword", "tags": ",".join(body["tags"])}, {}:
        http("PUT /api/users/eve", again, 204)
    assert (http("GET /api/users/eve"), site.native.acls.export_state()) == (body | {"limits": {}}, before)
    http("PUT /api/users/eve", {"password_hash": ""}, 204)
    with pytest.raises(AMQPConnectionError, match="403"):
        site.amqp("eve", "eve-pässword")
    http("POST /api/users/bulk-delete", {"users": ["eve", "nobody"]}, 204)
    http("PUT /api/permissions/%2F/eve", EVERYTHING, 400)
    assert '"eve"' not in str(site.native.acls.export_state())


def test_imported_acls_hold_until_a_permission_replaces_them(site, vhost, monkeypatch, capsys):
    user = site.user(f"read topic /{vhost}/*", f"read exchange /{vhost}/*", "read group g")
    assert api(site)(f"GET /api/permissions/{vhost}/{user}")["read"] == ".*"
    monkeypatch.setenv("QUORUMLOG_PASSWORD", PASSWORD)

    def run(*words, code=0):
        assert main(["user", *words, "-b", site.bootstrap, "--user", "admin"]) == code
        return capsys.readouterr().out

    with site.amqp(user, vhost=vhost) as connection:
        assert is_allowed(connection, lambda on: on.basic_get("q"))
        run("set-permissions", user, "", "", "<other>", "--vhost", vhost)
        assert not is_allowed(connection, lambda on: on.basic_get("q"))
    assert [acl for acl in site.native.acls.list() if acl.principal == user] == [acl_of(user, "read group g")]
    run("set-tags", user, "monitoring")
    assert "<other>" in run("permissions", user)
    assert "&lt;other&gt;" in str(api(site, port="console_address")(f"GET /users?q={user}"))
    for code in 0, 1:
        run("clear-permissions", user, "--vhost", vhost, code=code)
    assert json.loads(run("permissions", user, "--output", "json")) == [{"user": user, "tags": ["monitoring"]}]
