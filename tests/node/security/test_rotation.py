"""A changed password: the previous one stays valid on request, and never counts as a guess."""

import hashlib
import hmac
import random
from base64 import b64decode, b64encode
from concurrent.futures import ThreadPoolExecutor

import grpc
import pika
import pytest
from confluent_kafka.admin import AdminClient

import quorumlog
from quorumlog.cli.main import main
from quorumlog.node.security.decisions import decide
from quorumlog.node.security.state import SecurityState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.scram import HASHES, from_salted_password
from tests.harness.waiting import until
from tests.node.listeners.kafka.wire import Wire
from tests.node.security.callers import audited, http_status
from tests.node.security.site import PASSWORD

pytestmark = pytest.mark.processes


def by_grpc(site, user, password):
    try:
        return site.invoke("WhoAmI", user, {}, password).principal == user
    except grpc.RpcError as error:
        return {grpc.StatusCode.UNAUTHENTICATED: False}.get(error.code(), error)


def by_amqp(site, user, password):
    try:
        site.amqp(user, password).close()
    except pika.exceptions.ProbableAuthenticationError as error:
        return False if "403" in str(error) else error
    return True


def by_scram(site, user, password, mechanism="SCRAM-SHA-512"):
    name = HASHES[mechanism]
    with Wire(site.addresses[1]) as wire:
        wire.call("SaslHandshake", 1, mechanism=mechanism)
        first = f"n={user},r=abc".encode()
        challenge = bytes(wire.call("SaslAuthenticate", 2, auth_bytes=b"n,," + first)["auth_bytes"])
        nonce, salt, iterations = (part[2:] for part in challenge.split(b","))
        salted = hashlib.pbkdf2_hmac(name, password.encode(), b64decode(salt), int(iterations))
        key, final = hmac.digest(salted, b"Client Key", name), b"c=biws,r=" + nonce
        signature = hmac.digest(hashlib.new(name, key).digest(), b",".join((first, challenge, final)), name)
        proof = b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True)))
        return not wire.call("SaslAuthenticate", 2, auth_bytes=final + b",p=" + proof)["error_code"]


def by_http(site, user, password):
    status = http_status(site.node(1).address("management_address"), "GET /api/queues", f"{user}:{password}")
    return {200: True, 401: False}.get(status, status)


def at_once(log_in, *arguments):
    """As guesses, so many would be throttled."""
    with ThreadPoolExecutor(16) as pool:
        return set(pool.map(lambda _: log_in(*arguments), range(16)))


@pytest.mark.slow
@pytest.mark.parametrize("log_in", [by_grpc, by_amqp, by_scram, by_http])
def test_the_previous_password_works_while_it_is_kept_and_then_shuts_nobody_out(site, log_in):
    user = site.user("all topic *")
    with site.client(user) as own:
        own.users.set_password(user, "new", keep_previous="1h")
    assert [log_in(site, user, one) for one in (PASSWORD, "new")] == [True, True]
    until(lambda: audited(site, event="previous_password_used", principal=user))
    site.native.users.set_password(user, "new")
    assert at_once(log_in, site, user, PASSWORD) == {False}
    assert [log_in(site, user, one) for one in ("new", "guess")] == [True, False]


@pytest.mark.slow
def test_open_connections_last_as_long_as_the_previous_password(site, tmp_path, monkeypatch):
    user, topic = site.user("all topic *"), site.topic()
    (tmp_path / "new").write_text("new\n")
    monkeypatch.setenv("QUORUMLOG_PASSWORD", PASSWORD)
    change = ["user", "password", user, "-b", site.bootstrap, "--user=admin", f"--new-password-file={tmp_path}/new"]
    with site.client(user) as client, client.producer() as producer:
        consumer, amqp = client.consumer(topic), site.amqp(user)
        producer.send(topic, b"before").result()
        assert main([*change, "--keep-previous", "1h"]) == 0
        producer.send(topic, b"after").result()
        assert until(consumer.poll)[0].value == b"before"
        assert topic in AdminClient(site.settings(sasl_username=user)).list_topics(timeout=30).topics
        amqp.channel().queue_declare(user, durable=True)
        body, console = {"password": "new", "keep_previous": "100ms"}, site.node(1).address("console_address")
        assert http_status(console, f"PATCH /api/users/{user}", f"admin:{PASSWORD}", body) == 200
        with pytest.raises(pika.exceptions.ConnectionClosedByBroker):
            amqp.sleep(30)
        with pytest.raises(quorumlog.AuthenticationFailed):
            until(lambda: consumer.poll() is None)


def upsert_request(user, mechanism, password):
    salted = hashlib.pbkdf2_hmac(HASHES[mechanism], password.encode(), b"other", 4096)
    code = list(HASHES).index(mechanism) + 1
    return {"name": user, "mechanism": code, "iterations": 4096, "salt": b"other", "salted_password": salted}


@pytest.mark.slow
def test_a_password_from_a_kafka_tool_ends_the_old_one_which_is_then_no_guess(site):
    user = site.user("all topic *")
    with site.kafka_login("admin") as wire:
        for count, mechanism in enumerate(HASHES, 1):
            answer = wire.call("AlterUserScramCredentials", 0, upsertions=[upsert_request(user, mechanism, "new")])
            assert not answer["results"][0]["error_code"]
            assert all(by_scram(site, user, "new", one) for one in list(HASHES)[:count])
            assert not by_scram(site, user, PASSWORD)
    assert by_amqp(site, user, "new")
    assert at_once(by_amqp, site, user, PASSWORD) == {False}
    assert by_amqp(site, user, "new")


@pytest.mark.slow
def test_both_mechanisms_can_be_set_by_concurrent_requests(site):
    user = site.user()
    with site.kafka_login("admin") as first, site.kafka_login("admin") as second:
        for wire, mechanism in zip((first, second), HASHES, strict=True):
            wire.send("AlterUserScramCredentials", 0, upsertions=[upsert_request(user, mechanism, "new")])
        assert [wire.receive()["results"][0]["error_code"] for wire in (first, second)] == [0, 0]
    assert all(by_scram(site, user, "new", mechanism) for mechanism in HASHES)


@pytest.mark.slow
def test_salts_come_without_keys_and_only_to_whoever_may_set_the_password(site):
    user = site.user("describe cluster")
    [own] = site.rpc("DescribeSecurity", user, salts_of=user, with_credentials=True).state.users
    assert {(one.salt, one.stored_key, one.server_key) for one in own.credentials} == {(b"salt", b"", b"")}
    with pytest.raises(grpc.RpcError, match="no alter permission"):
        site.rpc("DescribeSecurity", user, salts_of="admin")


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("seed", range(5))
def test_random_changes_and_snapshots_keep_only_the_last_password_for_its_time(seed):
    rng, state = random.Random(seed), SecurityState()
    passwords = [from_salted_password("SCRAM-SHA-256", bytes([number]), b"salt", 4096) for number in range(3)]
    current, previous, until_ms = None, None, 0
    for now in range(1, 300):
        new, keep = rng.choice(passwords), rng.choice((0, 1, 3))
        users = [pb.User(name="ann", credentials=[new])]
        if current is None:
            request = {"create_users": users}
        elif rng.random() < 0.1:
            request, new, until_ms = {"delete_users": ["ann"]}, None, 0
        else:
            request = {"update_users": users, "keep_previous_ms": keep}
            until_ms = now + keep if new != current or now < until_ms else 0
            previous = previous if new == current else current
        current = new
        state.apply(decide(state, pb.AlterSecurityRequest(**request), now_ms=now))
        if rng.random() < 0.3:
            stored, state = state.stored(), SecurityState()
            state.restore(stored)
        kept = state.kept_password("ann", now)
        assert (kept and kept.login) == (previous.stored_key if now < until_ms else None)
