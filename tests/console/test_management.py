"""RabbitMQ's management API on a real cluster. The last four tests change the cluster for good."""

import json
import os
import subprocess
import sys
from contextlib import suppress
from urllib.parse import quote

import pika
import pytest
from pika.exceptions import AMQPConnectionError, ConnectionClosedByBroker

import quorumlog
from quorumlog.console.rabbitmq import unsupported
from quorumlog.console.rabbitmq.routes import ROUTES
from tests.console.web import Http, console_address
from tests.harness.ports import free_ports
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]
DURABLE = {"durable": "true"}
EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}
READINESS = "is-in-service", "virtual-hosts", "ready-to-serve-clients", "metadata-store/initialized"
CRITICAL, LEADERS = "node-is-quorum-critical", "quorum-queues-without-elected-leaders"


@pytest.fixture
def http(cluster):
    return Http(console_address(cluster, 1, "management_address"), "guest:guest")


def connect(cluster, node, login=""):
    return pika.BlockingConnection(pika.URLParameters(f"amqp://{login}{cluster.amqp_addresses[node - 1]}"))


def publish(http, exchange, key, payload="x", **more):
    return http(f"POST /api/exchanges/{exchange}/publish", {"routing_key": key, "payload": payload, **more})["routed"]


def field(http, queue, name):
    return http(f"GET /api/queues/{queue}", status=None).get(name)


def passes(http, check):
    verdict = http(f"GET /api/health/checks/{check}", status=None)["status"]
    return {(200, "ok"): True, (503, "failed"): False}[http.status, verdict]


@pytest.mark.sweep(quick=0)
def test_flower_shows_queue_lengths(cluster, http):
    http("PUT /api/queues/%2F/celery", DURABLE, 201)
    assert all(publish(http, "%2F/amq.default", "celery") for _ in range(3))
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "celery", "-b", f"amqp://{cluster.amqp_addresses[0]}//", "flower"]
    command += ["--address=127.0.0.1", f"--port={port}", f"--broker-api=http://{http.address}/api/"]

    def lengths():
        with suppress(OSError):
            return json.loads(Http(f"127.0.0.1:{port}")("GET /api/queues/length"))["active_queues"]

    with subprocess.Popen(command, env=os.environ | {"FLOWER_UNAUTHENTICATED_API": "true"}) as flower:
        try:
            assert [(one["name"], one["messages"]) for one in until(lengths, "Flower has them")] == [("celery", 3)]
        finally:
            flower.kill()


def test_topology_policies_and_messages(http):
    queue, bindings = "shop/a%2F%C3%BC", "/api/bindings/shop/e/x/q/"
    policy = {"pattern": "^a/", "definition": {"max-length": 2}, "apply-to": "queues", "priority": -1}
    made = {
        "vhosts/shop": {},
        f"queues/{queue}": DURABLE,
        "exchanges/shop/x": {"type": "topic"},
        "policies/shop/p": policy,
    }
    for path, body in made.items():
        http(f"GET /api/{path}", status=404)
        http(f"PUT /api/{path}", body, 201)
        http(f"PUT /api/{path}", body, 204)
    assert http("PUT /api/exchanges/shop/x", {"type": "fanout"}, 400)["error"] == "bad_request"
    assert http("GET /api/policies/shop") == [policy | {"vhost": "shop", "name": "p"}]
    http(f"POST {bindings}a%2F%C3%BC", {"routing_key": "eu.#", "arguments": {"b": 1.5, "a": [1]}}, 201)
    binding = bindings + http.headers["location"]
    assert http(f"GET {binding}")["routing_key"] == "eu.#"

    properties = {"delivery_mode": 2, "headers": {"n": 1}}
    assert not publish(http, "shop/x", "us")
    assert all(publish(http, "shop/x", "eu", text, properties=properties) for text in ("dropped", "é"))
    assert publish(http, "shop/x", "eu", "/w==", payload_encoding="base64")
    until(lambda: field(http, queue, "messages") == 2, "the policy limits it")
    assert field(http, queue, "effective_policy_definition") == {"max-length": 2}
    http(f"DELETE /api/queues/{queue}?if-empty=true", status=400)
    got = http(f"POST /api/queues/{queue}/get", {"count": "5", "ackmode": "ack_requeue_true"})
    assert [(one["payload"], one["properties"]) for one in got] == [("é", properties), ("/w==", {})]
    (again,) = http(f"POST /api/queues/{queue}/get", {"count": 1, "ackmode": "ack_requeue_false"})
    assert (again["payload"], again["redelivered"], field(http, queue, "messages")) == ("é", True, 1)
    http(f"DELETE /api/queues/{queue}/contents", status=204)
    assert field(http, queue, "messages") == field(http, queue, "message_bytes") == 0
    http("PUT /api/queues/shop/goes-with-its-vhost", {}, 201)
    for path in (binding, *(f"/api/{one}" for one in reversed(made))):
        http(f"DELETE {path}", status=204)
        http(f"DELETE {path}", status=404)


def test_a_virtual_host_reads_back_at_once_from_another_node(cluster, http):
    other = Http(console_address(cluster, 2, "management_address"))
    written = {"description": "the web shop ü", "tags": ["prod", "eu"], "default_queue_type": "quorum"}
    for body, status, wanted in [
        (written, 201, written),
        (written | {"tags": "b, a", "tracing": False}, 204, written | {"tags": ["b", "a"]}),
        ({}, 204, written | {"description": "", "tags": []}),
        ({"defaultqueuetype": "classic"}, 204, {"description": "", "tags": [], "default_queue_type": "classic"}),
    ]:
        http("PUT /api/vhosts/web", body, status)
        assert other("GET /api/vhosts/web").items() >= (wanted | {"metadata": wanted}).items()
        assert other("GET /api/definitions/web")["metadata"] == wanted
    http("POST /api/definitions", {"vhosts": [{"name": "web", "metadata": written}]}, 204)
    assert other("GET /api/vhosts/web")["metadata"] == written
    assert other("GET /api/vhost-limits/web") == []


def test_a_limit_is_enforced_or_refused_and_goes_with_its_virtual_host(http):
    limits = "/api/vhost-limits/small"
    http(f"GET {limits}", status=404)
    http("PUT /api/vhosts/small", {}, 201)
    http(f"PUT {limits}/max-queues", {"value": 1}, 204)
    for name, value in ("max-connections", 5), ("max-queues", 0), ("max-queues", "5"), ("max-queues", 2**70):
        http(f"PUT {limits}/{name}", {"value": value}, 400)
    http(f"DELETE {limits}/max-connections", status=204)  # Terraform sends it with each update
    assert http(f"GET {limits}") == [{"vhost": "small", "value": {"max-queues": 1}}]
    http("PUT /api/queues/small/a", DURABLE, 201)
    http("PUT /api/queues/small/b", DURABLE, 400)
    http(f"PUT {limits}/max-queues", {"value": -1}, 204)
    http("PUT /api/queues/small/b", DURABLE, 201)
    http(f"PUT {limits}/max-queues", {"value": 2}, 204)
    http("DELETE /api/vhosts/small", status=204)
    assert http("GET /api/vhost-limits") == []


def test_limits_are_imported_and_exported(http):
    parameter = {"component": "vhost-limits", "name": "limits", "vhost": "capped", "value": {"max-queues": 4}}
    http("POST /api/definitions", {"vhosts": [{"name": "capped"}], "parameters": [parameter]}, 204)
    http("PUT /api/users/capped", {"password": "password"}, 201)  # with permissions off, no user is imported
    http("PUT /api/user-limits/capped/max-connections", {"value": 3}, 204)
    exported = http("GET /api/definitions")
    assert exported["parameters"] == [parameter]
    assert [one["limits"] for one in exported["users"] if one["name"] == "capped"] == [{"max-connections": 3}]
    http("PUT /api/vhosts/copy", {}, 201)
    http("POST /api/definitions/copy", http("GET /api/definitions/capped"), 204)
    assert http("GET /api/vhost-limits/copy") == [{"vhost": "copy", "value": {"max-queues": 4}}]
    report = http("POST /api/definitions", {"parameters": [parameter | {"value": {"max-queues": -1, "other": 9}}]})
    assert (report["imported"]["limits"], len(report["partial"])) == (1, 1)
    assert http("GET /api/vhost-limits/capped") == []


def test_what_nservicebus_checks_before_it_starts(cluster, http):
    overview = http("GET /api/overview")
    with connect(cluster, 1) as connection:
        server = connection._impl.server_properties
    assert server["version"] == overview["rabbitmq_version"] == "4.2.0"
    assert (server["quorumlog_version"], overview["disable_stats"]) == (quorumlog.__version__, False)
    flags = {one["name"]: one["state"] for one in http("GET /api/feature-flags")}
    assert flags["stream_queue"] == flags["quorum_queue"] == "enabled"
    http("PUT /api/feature-flags/stream_queue/enable", {}, 204)
    http("PUT /api/feature-flags/khepri_db/enable", {}, 400)

    http("PUT /api/queues/%2F/sales", DURABLE | {"arguments": {"x-queue-type": "quorum"}}, 201)
    assert field(http, "%2F/sales", "delivery_limit") == 20
    for limit, shown in (100_000, 100_000), (0, 0), (-1, "unlimited"):
        http("PUT /api/policies/%2F/lifted", {"pattern": "^sales$", "definition": {"delivery-limit": limit}}, None)
        assert field(http, "%2F/sales", "delivery_limit") == shown
    with quorumlog.connect(cluster.bootstrap) as client:
        client.queues.alter("sales", max_attempts=3)
    until(lambda: field(http, "%2F/sales", "delivery_limit") == 2, "the limit in force is shown")
    for path in "policies/%2F/lifted", "queues/%2F/sales":
        http(f"DELETE /api/{path}", status=204)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("default", ["quorum", "classic"])
def test_what_was_declared_reads_back_exactly(http, default):
    """Terraform replaces whatever differs, and a queue then loses its messages."""
    arguments = {"x-max-length": 5, "note": [1.5, {"a": None}]}
    declared = {
        "queues/plain": {"durable": True, "arguments": {}},
        "queues/noted": {"durable": True, "arguments": arguments},
        "queues/typed": {"durable": True, "arguments": {"x-queue-type": default}},
        "queues/passing": {"durable": False, "auto_delete": False, "arguments": {}},
        "exchanges/plain": {"durable": True, "type": "topic", "arguments": {}},
        "exchanges/noted": {
            "durable": True,
            "type": "headers",
            "arguments": arguments | {"alternate-exchange": "plain"},
        },
        "policies/all": {"pattern": "", "priority": -1, "definition": {"alternate-exchange": "x", "max-length": 3}},
    }
    http("PUT /api/vhosts/first", {"default_queue_type": default}, 201)
    for path, body in declared.items():
        http(f"PUT /api/{path.replace('/', '/first/')}", body, 201)
    http("POST /api/bindings/first/e/noted/q/plain", {"arguments": arguments}, 201)
    http("PUT /api/queues/first/large", {"arguments": {"note": "x" * 3000}}, 400)
    http("PUT /api/vhosts/second", {"default_queue_type": default}, 201)
    http("POST /api/definitions/second", http("GET /api/definitions/first"), None)
    for vhost in "first", "second":
        for path, body in declared.items():
            found = http(f"GET /api/{path.replace('/', f'/{vhost}/')}")
            assert {key: found[key] for key in body} == body
        assert [one["arguments"] for one in http(f"GET /api/bindings/{vhost}/e/noted/q/plain")] == [arguments]
        queue = http(f"GET /api/queues/{vhost}/plain")
        assert (queue["type"], queue["policy"]) == (default, "all")
        http(f"DELETE /api/vhosts/{vhost}", status=204)


def test_kept_letters_of_a_quorum_queue_show_only_in_our_own_tools(http, cluster):
    arguments = {"x-queue-type": "quorum", "x-delivery-limit": 0}
    http("PUT /api/queues/%2F/poisoned", DURABLE | {"arguments": arguments}, 201)
    listed = [one["name"] for one in http("GET /api/queues")]
    with connect(cluster, 1) as connection, quorumlog.connect(cluster.bootstrap) as client:
        channel = connection.channel()
        channel.basic_publish("", "poisoned", b"poison")
        channel.basic_reject(next(channel.consume("poisoned"))[0].delivery_tag, requeue=True)
        channel.cancel()
        until(lambda: client.queues.describe("poisoned").dead_letters, "the queue has a place for letters")
        letters = client.queues.describe("poisoned").dead_letters
        until(lambda: [one.value for one in client.queues.peek(letters)] == [b"poison"], "the letter is kept")
        assert [one.letters_of for one in client.activity.queues(letters)] == ["poisoned"]
        assert [one["name"] for one in http("GET /api/queues")] == listed
        assert http("GET /api/overview")["object_totals"]["queues"] == len(listed)
        assert letters not in str([http(f"GET /api/{path}") for path in ("bindings", "definitions")])
        http(f"GET /api/queues/%2F/{letters}", status=404)
        assert client.queues.redrive("poisoned") == 1
        assert next(channel.consume("poisoned", auto_ack=True))[2] == b"poison"
        http("DELETE /api/queues/%2F/poisoned", status=204)
        client.queues.delete(letters)


def test_a_fixture_grants_guest_a_virtual_host_and_nothing_is_stored(cluster, http):
    path, before = "/api/permissions/nameko/guest", http("GET /api/users")
    http(f"PUT {path}", EVERYTHING, 400)
    http("PUT /api/vhosts/nameko", None, 201)
    http(f"PUT {path}", EVERYTHING, 204)
    http(f"PUT {path}", EVERYTHING | {"write": ""}, 400)
    http("PUT /api/permissions/nameko/nobody", EVERYTHING, 400)
    assert http(f"GET {path}") == EVERYTHING | {"user": "guest", "vhost": "nameko"}
    assert (http("GET /api/users"), http("GET /api/vhosts/nameko/permissions")) == (before, [])
    pika.BlockingConnection(pika.URLParameters(f"amqp://guest:guest@{cluster.amqp_addresses[0]}/nameko")).close()
    http("DELETE /api/vhosts/nameko", status=204)


def test_a_missing_feature_has_an_empty_list_and_cannot_be_created(http):
    for path, feature in {
        "parameters/shovel/%2F": "shovels",
        "parameters/federation-upstream/%2F": "federation",
        "operator-policies/%2F": "operator policies",
        "global-parameters": "global parameters",
    }.items():
        assert feature in http(f"PUT /api/{path}/new", {"value": {}}, 400)["reason"]
        assert http(f"GET /api/{path}") == []
        http(f"GET /api/{path}/new", status=404)


def test_a_user_at_its_connection_limit_can_still_list_and_close_its_connections(cluster, http):
    http("PUT /api/users/app", {"password": "password", "tags": "management"}, 201)
    http("PUT /api/user-limits/app/max-connections", {"value": 1}, 204)
    app = Http(http.address, "app:password")
    assert app("GET /api/user-limits/app") == [{"user": "app", "value": {"max-connections": 1}}]
    connection = connect(cluster, 1, "app:password@")
    with pytest.raises(AMQPConnectionError, match="530"):
        connect(cluster, 1, "app:password@")
    assert http("GET /api/connections/username/other") == []
    assert [one["user"] for one in app("GET /api/connections/username/app")] == ["app"]
    app("DELETE /api/connections/username/app", status=204)
    with pytest.raises(ConnectionClosedByBroker, match="320"):
        connection.sleep(60)


def test_a_healthy_node_passes_the_checks_for_what_it_serves(cluster, http):
    until(lambda: all(passes(http, check) for check in (*READINESS, CRITICAL, f"{LEADERS}/all-vhosts")), "it is well")
    ports = [address.rpartition(":")[2] for address in cluster.amqp_addresses]
    assert [passes(http, f"port-listener/{port}") for port in ports] == [True, False, False]
    protocols = "amqp091", "AMQP,http,mqtt", "amqps", "amqp10", "amqp,stomp"
    assert [passes(http, f"protocol-listener/{one}") for one in protocols] == [True, True, False, False, False]
    assert passes(http, "certificate-expiration/99/years")


def test_what_an_autoscaler_and_an_exporter_read(cluster, http):
    connection = connect(cluster, 2)
    channel = connection.channel()
    channel.queue_declare("work-1", durable=True)
    channel.queue_declare("work-2", exclusive=True)
    channel.basic_qos(prefetch_count=1)
    channel.basic_consume("work-1", print)

    def busy():
        channel.basic_publish("", "work-1", b"")
        page = http(
            "GET /api/queues/%2F?page=1&use_regex=true&pagination=false&name=%5Ework-&page_size=100", status=None
        )
        return http.status == 200 and page["items"][0]["message_stats"]["publish_details"]["rate"] > 0 and page

    page = until(busy, "it has a rate")
    assert (page["page_count"], [one["consumers"] for one in page["items"]]) == (1, [1, 0])
    assert http("GET /api/overview?sort=")["message_stats"]["publish"] > 0
    assert [0 < one["fd_used"] < one["fd_total"] for one in http("GET /api/nodes?sort=")] == [True] * 3
    (consumer,) = until(lambda: field(http, "%2F/work-1", "consumer_details"), "it is listed")
    assert http(f"GET /api/channels/{quote(consumer['channel_details']['name'])}")["prefetch_count"] == 1
    name = quote(consumer["channel_details"]["connection_name"])
    http(f"DELETE /api/connections/{name}", status=204, headers={"X-Reason": "redeploy"})
    with pytest.raises(ConnectionClosedByBroker, match="redeploy"):
        connection.sleep(60)


def test_bad_requests_are_refused(http):
    for request, body in [
        ("PUT /api/queues/%2F/bad", "{"),
        ("PUT /api/queues/%2F/bad", {"durable": 3}),
        ("PUT /api/queues/%2F/bad", {"arguments": {"x-max-length": 10**30}}),
        ("PUT /api/queues/%2F/" + "n" * 300, {}),
        ("PUT /api/policies/%2F/bad", {"pattern": "(", "definition": {"max-length": 1}}),
        ("PUT /api/policies/%2F/bad", {"definition": {"max-length": 1}}),
        (
            "POST /api/exchanges/%2F/amq.direct/publish",
            {"routing_key": "", "payload": "?", "payload_encoding": "base64"},
        ),
        ("POST /api/queues/%2F/bad/get", {"count": 1}),
        ("GET /api/queues?page=1&use_regex=true&name=(", None),
        ("GET /api/queues/%ff", None),
        ("PUT /api/vhosts/bad", {"tracing": True}),
        ("PUT /api/vhosts/bad", {"tags": [1]}),
        ("PUT /api/vhosts/bad", {"description": "x" * 5000}),
        ("GET /api/health/checks/certificate-expiration/1/seconds", None),
        (f"GET /api/health/checks/{LEADERS}/all-vhosts/pattern/(", None),
    ]:
        assert http(request, body, 400).keys() == {"error", "reason"}
    http("PUT /api/vhosts/bad", {}, 403, {"Origin": "http://other.invalid"})
    http("GET /api/overview", None, 403, {"Host": "other.invalid"})


def test_a_queue_on_a_dead_node_is_never_reported_as_empty(cluster, http):
    with quorumlog.connect(cluster.bootstrap) as client:
        client.queues.create("lone", partitions=3, replicas=1)
        leaders = until(lambda: set(client.activity.queues("lone")[0].nodes) - {1}, "another node leads it")
    cluster.kill(dead := max(leaders))
    until(
        lambda: {"name": "lone", "state": "down"} in http("GET /api/queues?columns=name,state,messages"), "it is down"
    )
    http("GET /api/queues/%2F/lone", status=503)
    assert [one["running"] for one in http("GET /api/nodes")] == [node != dead for node in cluster.nodes]
    (topic,) = (
        one for one in Http(console_address(cluster, 1))("GET /api/topics")["topics"]["items"] if one["topic"] == "lone"
    )
    assert topic["leaderless"]
    assert [passes(http, f"{LEADERS}/vhost/%2F/pattern/{name}") for name in ("lone", "other")] == [False, True]
    assert "__cluster" in [one["name"] for one in http(f"GET /api/health/checks/{CRITICAL}", status=503)["queues"]]
    until(lambda: http("GET /api/vhosts/%2F")["cluster_state"][f"quorumlog@node-{dead}"] == "nodedown", "it is missed")


def test_a_team_neither_sees_nor_changes_what_is_not_its_own(cluster, http):
    with quorumlog.connect(cluster.bootstrap) as client:
        client.amqp.create_vhost("bank", description="secret")
        for name in ("bank", "secret"):
            client.amqp.declare_queue(name, vhost="bank", durable=False, auto_delete=True)
            client.amqp.declare_exchange(name, vhost="bank")
            client.amqp.bind("bank", name, "secret", vhost="bank")
            client.amqp.set_policy(name, "secret", {"max-length": 1}, vhost="bank")
        for user in ("admin", "shop"):
            client.users.create(user, "password")
        client.acls.add(quorumlog.Acl("shop", "all", "topic", "shop"))
        tags = until(lambda: http("GET /api/users/shop", status=None).get("tags"), "it is listed")
        assert tags == ["management"]
        http("PUT /api/permissions/bank/guest", EVERYTHING, 204)
        client.acls.enable("admin")
    admin, shop = Http(http.address, "admin:password"), Http(http.address, "shop:password")
    until(lambda: http("GET /api/whoami", status=None) and http.status == 401, "permissions are on")
    Http(http.address)("GET /api/queues", status=401)
    admin("GET /api/permissions/bank/guest", status=404)
    admin("PUT /api/permissions/bank/guest", EVERYTHING, 400)
    with pytest.raises(AMQPConnectionError):
        connect(cluster, 1, "guest:guest@")
    assert {one["state"] for one in shop("GET /api/feature-flags")} == {"enabled"}
    assert "secret" in str(admin("GET /api/queues"))
    assert [one("GET /api/whoami")["tags"] for one in (admin, shop)] == [["administrator"], ["management"]]
    body = {"routing_key": "", "payload": "", "count": 1, "ackmode": "ack_requeue_false"}
    body |= {"pattern": "", "definition": {"max-length": 0}, "password": "password", "vhosts": [{"name": "new"}]}
    body |= {"configure": ".*", "write": ".*", "read": ".*", "queues": [{"name": "new", "vhost": "bank"}]}
    for paths, methods in ROUTES.items():
        for path, method in ((path, method) for path in paths.split() for method in methods):
            request = f"{method} /api/{path.replace('e/*/*/*', 'e/*/q/*').replace('*', 'bank')}"
            assert "secret" not in str(shop(request, body if method in ("PUT", "POST") else None, None)), request
            if path.startswith(("health", "feature-flags")) or methods[method].__module__ == unsupported.__name__:
                assert shop.status in (400, 401, 404, 503) or (method, shop.status) == ("GET", 200), request
            else:
                assert shop.status in (401, 404) or (method, shop.status) == ("GET", 200), request


def test_a_tag_is_enough_for_the_checks_and_shows_no_hidden_name(cluster, http):
    if http("GET /api/whoami", status=None) and http.status != 401:
        http("PUT /api/users/admin", {"password": "password"}, 201)
        with quorumlog.connect(cluster.bootstrap) as client:
            client.acls.enable("admin")
    admin, tags = Http(http.address, "admin:password"), ("monitoring", "management", "other")
    for tag in tags:
        admin(f"PUT /api/users/{tag}", {"password": "password", "tags": tag}, 201)
    admin("PUT /api/queues/%2F/watched", DURABLE, 201)
    if all(node["running"] for node in admin("GET /api/nodes")):
        cluster.kill(3)
    monitoring, management, other = (Http(http.address, f"{tag}:password") for tag in tags)

    def critical(user):
        return {one["name"] for one in user(f"GET /api/health/checks/{CRITICAL}", status=503)["queues"]}

    until(lambda: "watched" in critical(monitoring), "the queue has started")
    assert critical(monitoring) <= {one["name"] for one in monitoring("GET /api/queues")}
    assert critical(management) == set()
    until(lambda: passes(management, "alarms") and passes(management, "local-alarms"), "the dead node is missed")
    management("GET /api/nodes", status=401)
    for check in CRITICAL, "alarms":
        other(f"GET /api/health/checks/{check}", status=401)


def test_a_node_without_a_majority_fails_its_checks(cluster, http):
    if http("GET /api/whoami", status=None) and http.status == 401:
        http = Http(http.address, "admin:password")
    for node_id, node in enumerate(http("GET /api/nodes"), 1):
        if node_id != 1 and node["running"]:
            cluster.kill(node_id)
    until(lambda: not any(passes(http, check) for check in (*READINESS, CRITICAL)), "all fail")
