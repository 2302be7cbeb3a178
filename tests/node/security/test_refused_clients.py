"""Every port counts its refusals, and doctor names the clients to those who may describe the cluster."""

import os

import grpc
import pytest
from pika.exceptions import AMQPError

import quorumlog
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import LogStub
from tests.console.web import Http, console_address
from tests.harness.collector import Scrape, get
from tests.harness.forking import run_cli
from tests.harness.ports import free_ports
from tests.harness.waiting import until
from tests.node.listeners.kafka.batches import batch_of, produce, produce_fields
from tests.node.listeners.kafka.wire import Wire
from tests.node.security.site import PASSWORD, Site

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def site():
    with Site(1, settings={"http_address": f"127.0.0.1:{free_ports(1)[0]}"}) as started:
        started.http = started.node(1).address("http_address")
        started.viewer = started.user("describe cluster")
        started.native.topics.create("table", partitions=1, configs={"cleanup.policy": "compact"})
        yield started


def refusals(site, user):
    found = [one for one in site.rpc("Status", site.viewer).refusals if one.user == user]
    assert {one.host for one in found} <= {"127.0.0.1"}
    return {(one.protocol, one.api, one.reason): one for one in found}


@pytest.mark.sweep(quick=0)
def test_a_refused_login_leaves_no_connection_open(site):
    def open_files():
        return len(os.listdir(f"/proc/{site.node(1).pid}/fd"))

    before = open_files()
    errors = []  # as a program may keep them
    for number in range(8):
        with pytest.raises(quorumlog.AuthenticationFailed) as raised:
            site.client(f"stranger-{number}")
        errors.append(raised.value)
    until(lambda: open_files() < before + len(errors) // 2)


def test_every_refused_kafka_batch_is_a_produce_error(site):
    user, before = site.user("write topic table"), Scrape(site.http)
    with site.kafka_login(user) as wire:
        assert produce(wire, "table", batch_of())[0]
        assert produce(wire, "secret", batch_of())[0]
        wire.send("Produce", 9, **produce_fields("table", batch_of(), acks=0))
        assert wire.is_closed()
    counts = {"INVALID_RECORD": 2, "TOPIC_AUTHORIZATION_FAILED": 1}
    until(lambda: {one.reason: one.count for one in refusals(site, user).values()} == counts)
    scrape = Scrape(site.http)
    for error, count in (("BATCH_INVALID", 2), ("NOT_AUTHORIZED", 1)):
        name = "quorumlog_produce_duration_seconds_count"
        assert scrape.sum(name, error_type=error) - before.sum(name, error_type=error) == count
    assert scrape.sum("quorumlog_client_refusals_total", protocol="kafka", api="Produce", reason="INVALID_RECORD") == 2
    assert user not in get(site.http, "/metrics")[1]


def test_doctor_names_grpc_and_amqp_clients_only_to_those_who_may_see_them(site):
    user = site.user("describe topic table")
    with quorumlog.connect(site.bootstrap, user=user, password=PASSWORD, client_id="till\x1b[2J") as client:
        with pytest.raises(quorumlog.QuorumlogError):
            client.topics.delete("table")
        with pytest.raises(quorumlog.QuorumlogError), client.producer() as producer:
            producer.send("table", b"row", key=b"key").result()
    with site.amqp(user) as connection, pytest.raises(AMQPError):
        connection.channel().queue_declare("secret", durable=True)
    assert {key: one.client_id[:4] for key, one in refusals(site, user).items()} == {
        ("grpc", "DeleteTopic", "NOT_AUTHORIZED"): "till",
        ("grpc", "Produce", "NOT_AUTHORIZED"): "till",
        ("amqp", "queue.declare", "ACCESS_REFUSED"): "Pika",
    }
    allowed, denied = (
        run_cli(["doctor", "-b", site.bootstrap, "--user", name], os.environ | {"QUORUMLOG_PASSWORD": PASSWORD})
        for name in (site.viewer, site.user())
    )
    assert allowed.returncode == 0
    assert any(all(word in line for word in (user, "till", "127.0.0.1")) for line in allowed.stdout.splitlines())
    assert "\x1b" not in allowed.stdout
    assert "till" not in denied.stdout + denied.stderr
    assert not refusals(site, site.viewer), "doctor itself is not refused"


def test_a_failed_login_names_its_user_only_if_that_exists(site):
    user = site.user()
    with pytest.raises(grpc.RpcError):
        site.invoke("Metadata", user, {}, password="wrong")
    with pytest.raises(AMQPError):
        site.amqp(user, "wrong")
    for name in (user, "a-password"):
        with Wire(site.addresses[1]) as wire:
            wire.call("SaslHandshake", 1, mechanism="PLAIN")
            wire.call("SaslAuthenticate", 2, auth_bytes=f"\0{name}\0wrong".encode())
    assert {one.protocol: one.count for one in refusals(site, user).values()} == {"grpc": 1, "kafka": 1, "amqp": 1}
    assert "a-password" not in str(site.rpc("Status", site.viewer))


def test_clients_at_the_wrong_port_or_without_a_login_are_found(site):
    amqp = site.amqp_addresses[0].replace("localhost", "127.0.0.1")
    for address in (site.addresses[1], amqp, site.node(1).peer_address):
        with Wire(address) as wire:
            wire.send("Metadata", 9, topics=None)
            wire.file.read()
    with grpc.insecure_channel(site.node(1).peer_address) as channel, pytest.raises(grpc.RpcError):
        LogStub(channel).Hello(pb.HelloRequest())
    get(site.http, "/healthz")
    assert refusals(site, "").keys() >= {
        ("kafka", "Metadata", "UNAUTHENTICATED"),
        ("amqp", "connect", "FRAME_ERROR"),
        ("peer", "connect", "UNIMPLEMENTED"),
        ("peer", "connect", "INVALID_REQUEST"),
        ("http", "request", "NOT_FOUND"),
    }


def test_the_web_ports_count_each_error_response_once_and_no_ordinary_visit(site):
    user, agent = site.user("describe topic table"), {"User-Agent": "till"}
    console, management = console_address(site, 1), console_address(site, 1, "management_address")
    Http(console)("GET /", status=401)
    Http(console)("GET /favicon.ico", status=404)
    logged_in = Http(console, f"{user}:{PASSWORD}")
    logged_in("GET /topics")
    logged_in("GET /api/topics?colour=red", status=400, headers=agent)
    logged_in("POST /api/topics", {"name": "secret"}, status=403, headers=agent)
    logged_in("GET /", status=403, headers=agent | {"Host": "unlisted.example"})
    Http(management)("GET /api/queues/vhost/secret", status=401, headers=agent)
    Http(management, f"{user}:{PASSWORD}")("PUT /api/vhosts/secret", "{", status=400, headers=agent)
    Http(management, f"{user}:wrong")("GET /api/whoami", status=401)
    with Wire(management.replace("localhost", "127.0.0.1")) as wire:
        wire.send("Metadata", 9, topics=None)
        wire.file.read()
    until(lambda: ("management", "connect", "INVALID_REQUEST") in refusals(site, ""))
    anonymous = {key: one for key, one in refusals(site, "").items() if one.protocol in ("console", "management")}
    assert {key: (one.user, one.client_id, one.count) for key, one in (refusals(site, user) | anonymous).items()} == {
        ("console", "GET /api/topics", "INVALID_REQUEST"): (user, "till", 1),
        ("console", "POST /api/topics", "NOT_AUTHORIZED"): (user, "till", 1),
        ("console", "request", "UNKNOWN_HOST"): ("", "till", 1),
        ("management", "GET /api/queues", "UNAUTHENTICATED"): ("", "till", 1),
        ("management", "PUT /api/vhosts", "INVALID_REQUEST"): (user, "till", 1),
        ("management", "login", "UNAUTHENTICATED"): (user, "", 1),
        ("management", "connect", "INVALID_REQUEST"): ("", "", 1),
    }
    assert Scrape(site.http).sum("quorumlog_client_refusals_total", protocol="console") == 3


def test_a_fetch_beyond_the_end_is_a_refusal_but_none_below_the_start(site):
    site.native.topics.create("trimmed", partitions=1)
    with site.native.producer() as producer:
        producer.send("trimmed", b"gone")
    site.native.topics.delete_records("trimmed", before={0: 1})
    user = site.user("read topic trimmed")

    def refusals_after_reading(offset):
        request = {"partitions": [{"topic": "trimmed", "offset": offset}]}
        fetched = site.rpc("Fetch", user, **request)
        streamed = next(site.invoke("Subscribe", user, iter([{"fetch": {"request": request}}])))
        assert fetched.partitions[0].error.code == streamed.partitions[0].error.code == pb.OUT_OF_RANGE
        return set(refusals(site, user))

    assert refusals_after_reading(0) == set()
    assert refusals_after_reading(2) == {("grpc", "Fetch", "OUT_OF_RANGE"), ("grpc", "Subscribe", "OUT_OF_RANGE")}
