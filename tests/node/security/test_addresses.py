"""The audit log has the caller's address, and no caller can choose it."""

import signal
import socket
import struct
from contextlib import suppress

import pika
import pytest

from quorumlog.chaos.sim.clients.kafka.client import request
from quorumlog.chaos.sim.clients.mqtt.packets import connect
from quorumlog.node.security.visitors import Origin, visitor_metadata
from quorumlog.proto import client_pb2 as pb
from tests.harness.waiting import until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.security.callers import audited, connect_from, http_status
from tests.node.security.site import PASSWORD, Site

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PROXY, STRANGER = "127.0.0.9", "127.0.0.5"
V1 = b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 9092\r\n"
V2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11" + struct.pack("!H8BHH", 12, 192, 0, 2, 7, 192, 0, 2, 1, 4000, 5672)


@pytest.fixture(scope="module")
def site():
    proxies = {"trusted_proxies": [PROXY], "proxy_protocol": ["kafka", "amqp", "mqtt"]}
    with Site(2, settings=proxies | {"forwarded_header": "X-Forwarded-For"}) as started:
        started.follower = started.node(3 - started.rpc("Status", "admin").cluster_leader.node_id)
        yield started


def origins(site, **fields):
    return {(event["listener"], event["host"]) for event in until(lambda: audited(site, **fields), str(fields))}


@pytest.mark.parametrize(("source", "logged"), [(STRANGER, STRANGER), (PROXY, "192.0.2.7")])
def test_http_callers_are_named_on_whichever_node_acts(site, source, logged):
    console, management = site.follower.address("console_address"), site.follower.address("management_address")
    caller = {"source": source, "headers": {"X-Forwarded-For": "192.0.2.66, 192.0.2.7", "Forwarded": "for=192.0.2.66"}}
    topic, user, admin = site.topic(), fresh("user"), f"admin:{PASSWORD}"
    assert http_status(console, f"DELETE /api/topics/{topic}", admin, **caller) == 200
    assert origins(site, operation="delete_topic", resource=f"topic:{topic}") == {("console", logged)}
    assert http_status(management, f"PUT /api/users/{user}", admin, {"password": "secret", "tags": ""}, **caller) == 201
    assert origins(site, passwords_set=[user]) == {("management", logged)}
    assert http_status(console, "GET /api/topics", f"{user}:wrong", **caller) == 401
    assert origins(site, event="login_failed", user=user) == {("console", logged)}


def test_two_visitors_with_one_login_do_not_share_a_producers_address(site):
    login, console = f"{site.user('read topic *')}:{PASSWORD}", site.follower.address("console_address")
    for source in STRANGER, "127.0.0.6":
        topic = site.topic()
        assert http_status(console, f"POST /api/topics/{topic}/records", login, {"value": "x"}, source=source) == 403
        assert origins(site, event="denied", resource=f"topic:{topic}") == {("console", source)}


def test_a_grpc_client_cannot_pose_as_a_console(site):
    claim = visitor_metadata("0" * 64, Origin("console", "192.0.2.66"))
    with pytest.raises(Exception, match="a login is required"):
        site.node(1).admin.DrainNode(pb.DrainNodeRequest(node_id=9), metadata=[claim])
    assert origins(site, operation="drain_node") == {("grpc", "127.0.0.1")}


def wrong_login(listener, user):
    plain = f"\0{user}\0wrong".encode()
    if listener == "kafka":
        return request("SaslHandshake", 1, 1, mechanism="PLAIN") + request("SaslAuthenticate", 2, 2, auth_bytes=plain)
    if listener == "mqtt":
        return connect(b"device", None, login=(user.encode(), b"wrong"))
    return b"AMQP\0\0\x09\x01" + pika.frame.Method(0, pika.spec.Connection.StartOk({}, "PLAIN", plain)).marshal()


@pytest.mark.parametrize(
    ("listener", "header"), [("kafka", V1), ("amqp", V2), ("mqtt", V2)], ids=["kafka", "amqp", "mqtt"]
)
def test_a_proxy_header_is_required_from_proxies_and_refused_from_others(site, listener, header):
    address = site.node(1).address(f"{listener}_address")
    for source, sent, logged in (PROXY, header, "192.0.2.7"), (STRANGER, b"", STRANGER):
        with connect_from(source, address, sent[:9]) as opened:
            user = site.user()
            opened.sendall(sent[9:] + wrong_login(listener, user))
            assert origins(site, event="login_failed", user=user) == {(listener, logged)}
    for source, sent in (PROXY, b""), (STRANGER, header):
        with connect_from(source, address, sent + wrong_login(listener, "admin")) as opened:
            closed = f"connection from {source}:{opened.getsockname()[1]}: it sent"
            with suppress(ConnectionResetError):
                assert opened.recv(1) == b""
        until(lambda closed=closed: closed in site.logs())


def test_a_health_check_that_is_reset_before_it_is_accepted_is_not_logged(site):
    node, before = site.follower, site.logs().count("PROXY header")
    node.signal(signal.SIGSTOP)
    try:
        with connect_from(PROXY, node.address("kafka_address"), V1) as check:
            check.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    finally:
        node.signal(signal.SIGCONT)
    with site.kafka_login("admin", node.node_id):
        assert site.logs().count("PROXY header") == before
