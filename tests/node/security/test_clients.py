"""Real clients log in, work within their roles, and lose access while they are connected."""

import json
import queue
from base64 import b64decode
from contextlib import closing, suppress

import confluent_kafka as ck
import grpc
import kafka
import pika
import pytest
from confluent_kafka import admin as ka

import quorumlog
from quorumlog import Acl, AuthenticationFailed, NotAuthorized
from quorumlog.proto import client_pb2 as pb
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.batches import fetch_fields
from tests.node.listeners.kafka.cluster import fresh
from tests.node.listeners.kafka.wire import Wire, framed
from tests.node.security.site import PASSWORD, acl_of

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def with_roles(site, prefix, *roles):
    user = site.user()
    site.native.acls.add(acl for role in roles for acl in Acl.for_role(user, role, name=prefix, prefixed=True))
    return user


@pytest.mark.main_path
@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_kafka_clients_log_in(site, mechanism):
    topic = site.topic()
    user = with_roles(site, topic, "reader", "writer")
    login = {"sasl_mechanism": mechanism, "sasl_username": user}
    site.send(topic, [b"a"], **login)
    options = {"sasl_mechanism": mechanism, "sasl_plain_username": user, "sasl_plain_password": PASSWORD}
    with closing(
        kafka.KafkaProducer(bootstrap_servers=site.kafka, security_protocol="SASL_PLAINTEXT", **options)
    ) as one:
        one.send(topic, b"b").get(WAIT)
    assert [message.value() for message in site.read(topic, group=topic, **login)] == [b"a", b"b"]
    errors = []
    wrong = ck.Producer(site.settings(**login, sasl_password="wrong") | {"error_cb": errors.append, "log_level": 0})
    until(lambda: wrong.poll(0) is not None and any("wrong user name or password" in one.str() for one in errors))


def test_a_refusal_names_the_permission_that_the_call_needs(site):
    topic = site.topic()
    with site.client(site.user()) as client:
        for operation, name, call in (
            ("describe-configs", topic, client.topics.describe),
            ("delete", topic, client.topics.delete),
            ("read", topic, lambda name: client.consumer(name).poll()),
            ("create", "n" * 200, client.topics.create),
        ):
            with pytest.raises(NotAuthorized) as refused:
                call(name)
            error = refused.value
            assert (error.operation, error.resource_type, error.resource) == (operation, "topic", name)


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_kafka_pattern_and_transaction_work_within_a_prefix(site, protocol):
    topic, _hidden = site.topic(), site.topic()
    user = with_roles(site, topic, "reader", "writer")
    producer = site.producer(sasl_username=user, transactional_id=topic)
    producer.init_transactions(WAIT)
    producer.begin_transaction()
    producer.produce(topic, b"v")
    producer.commit_transaction(WAIT)
    with closing(site.consumer(topic, sasl_username=user, group_protocol=protocol)) as consumer:
        consumer.subscribe(["^topic.*"])
        assert consumer.poll(WAIT).value() == b"v"
        assert [(one.topic, one.error) for one in consumer.commit(asynchronous=False)] == [(topic, None)]
        assert list(consumer.list_topics(timeout=WAIT).topics) == [topic]


def test_kafka_admin_clients_manage_users_and_acls(site):
    user, sha = fresh("user"), ka.ScramMechanism.SCRAM_SHA_256
    upsert = ka.UserScramCredentialUpsertion(user, ka.ScramCredentialInfo(sha, 4096), PASSWORD.encode())
    site.admin.alter_user_scram_credentials([upsert])[user].result(WAIT)
    (info,) = site.admin.describe_user_scram_credentials([user])[user].result(WAIT).scram_credential_infos
    assert (info.mechanism, info.iterations) == (sha, 4096)
    good, bad = (ka.AclBinding("TOPIC", "k.", "PREFIXED", f"User:{user}", at, "CREATE", "ALLOW") for at in ("*", "::1"))
    results = site.admin.create_acls([good, bad])
    assert results[good].result(WAIT) is None
    assert "hosts are not supported" in str(results[bad].exception(WAIT))
    with site.client(user) as client:
        client.topics.create("k.a")
        wanted = ka.AclBindingFilter("ANY", "k.a", "MATCH", f"User:{user}", None, "ANY", "ANY")
        assert site.admin.describe_acls(wanted).result(WAIT) == [good]
        assert site.admin.delete_acls([wanted])[wanted].result(WAIT) == [good]
        with pytest.raises(NotAuthorized, match=r"no create permission on topic 'k\.b'"):
            client.topics.create("k.b")
    site.admin.alter_user_scram_credentials([ka.UserScramCredentialDeletion(user, sha)])[user].result(WAIT)
    assert user not in site.native.users.list()


def test_old_kafka_clients_send_bare_tokens(site):
    with Wire(site.addresses[1]) as wire:
        wire.call("SaslHandshake", 0, mechanism="PLAIN")
        wire.socket.sendall(framed(f"\0admin\0{PASSWORD}".encode()))
        assert wire.file.read(4) == bytes(4)
        assert wire.call("DescribeCluster", 0)["brokers"]


@pytest.mark.parametrize(
    ("mechanism", "tokens"),
    [
        *(("PLAIN", [token]) for token in (b"", PASSWORD.encode(), b"\0\xff\0x", f"a\0admin\0{PASSWORD}".encode())),
        *(("SCRAM-SHA-256", [token]) for token in (b"", b"p=tls-unique,,n=a,r=b", b"n,,n=a,r=" + b"x" * 5000)),
        *(("SCRAM-SHA-256", [b"n,,n=admin,r=a", last]) for last in (b"?", b"c=biws,r=a,p=" + b"A" * 43 + b"=")),
    ],
    ids=lambda one: str(one)[:30],
)
def test_a_malformed_sasl_exchange_is_refused(site, mechanism, tokens):
    with Wire(site.addresses[1]) as wire:
        wire.call("SaslHandshake", 1, mechanism=mechanism)
        assert [wire.call("SaslAuthenticate", 1, auth_bytes=token) for token in tokens][-1]["error_code"] == 58
        assert wire.is_closed()


def test_an_unknown_user_looks_like_a_wrong_password(site):
    def attempt(user):
        with Wire(site.addresses[1]) as wire:
            wire.call("SaslHandshake", 1, mechanism="SCRAM-SHA-256")
            challenge = wire.call("SaslAuthenticate", 1, auth_bytes=b"n,,n=%b,r=a" % user.encode())["auth_bytes"]
            nonce, salt, iterations = bytes(challenge).split(b",")
            last = wire.call("SaslAuthenticate", 1, auth_bytes=b"c=biws,%b,p=%b=" % (nonce, b"A" * 43))
        with pytest.raises(AuthenticationFailed) as failed:
            site.client(user, "wrong")
        return salt, len(b64decode(salt[2:])), iterations, last, str(failed.value)

    site.native.users.create("known", PASSWORD)
    assert (unknown := attempt("unknown")) == attempt("unknown")
    assert unknown[1:] == attempt("known")[1:]


@pytest.mark.parametrize(("change", "grpcio"), [("acl", True), ("password", False), ("delete", True)])
def test_a_change_reaches_running_producers_consumers_and_workers(site, monkeypatch, grpcio, change):
    monkeypatch.setattr("quorumlog.aio.rpc.channels.grpcio_can_run", lambda: grpcio)
    topic = site.topic()
    site.native.queues.create(topic + "-q", topic=topic)
    user, expected = (
        with_roles(site, topic, "reader", "writer"),
        NotAuthorized if change == "acl" else AuthenticationFailed,
    )
    client = site.client(user)
    try:
        producer = client.producer()
        producer.send(topic, b"v").result(WAIT)
        readers = [
            iter(one)
            for one in (client.consumer(topic), client.consumer(topic, group=topic), client.worker(topic + "-q"))
        ]
        assert [next(one).value for one in readers] == [b"v"] * 3
        if change == "acl":
            site.native.acls.add(acl_of(user, f"!all topic {topic}"))
        elif change == "password":
            client.users.set_password(user, "another")
        else:
            site.native.users.delete(user)
        with site.native.producer() as other:
            other.send(topic, b"secret")
        for reader in readers:
            with pytest.raises(expected):
                next(reader)
        with pytest.raises(quorumlog.Fatal, match=r"no \w+ permission|password"):
            producer.send(topic, b"v").result(WAIT)
    finally:
        with suppress(quorumlog.Fatal):
            client.close()


def test_a_change_reaches_subscriptions_and_kafka_and_amqp_connections(site):
    topic, requests = site.topic(), queue.SimpleQueue()
    site.native.queues.create(topic + "-q", topic=topic)
    site.send(topic, [b"v"])
    user = with_roles(site, topic, "reader")
    requests.put({"open": {"partitions": [{"topic": topic}], "credit_bytes": 1 << 20}})
    stream = site.invoke("Subscribe", user, iter(requests.get, None))
    assert next(stream).partitions[0].batches
    with site.kafka_login(user) as wire:
        connection = site.amqp(user)
        deliveries = connection.channel().consume(topic + "-q")
        assert next(deliveries)[2] == b"v"
        wire.send("Fetch", 12, **fetch_fields(topic, 1, 20_000))
        site.native.acls.add(acl_of(user, f"!read topic {topic}"))
        assert [response.error.code for response in stream] == [pb.NOT_AUTHORIZED]
        requests.put(None)
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
            next(deliveries)
        site.send(topic, [b"secret"])
        (fetched,) = wire.receive()["responses"][0]["partitions"]
        assert (fetched["error_code"], bytes(fetched["records"])) == (29, b"")
        site.native.users.delete(user)
        wire.send("DescribeCluster", 0)
        assert wire.is_closed()
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="320"):
        connection.sleep(WAIT)
    assert user not in {acl.principal for acl in site.native.acls.list()}


def test_a_fetch_session_follows_changes_of_permissions(site):
    topic = site.topic()
    user = with_roles(site, topic, "reader")
    site.send(topic, [b"v"])
    with site.kafka_login(user) as wire:
        session_id = wire.call("Fetch", 12, session_epoch=0, **fetch_fields(topic, 1))["session_id"]

        def fetch(epoch):
            (found,) = wire.call("Fetch", 12, session_id=session_id, session_epoch=epoch)["responses"][0]["partitions"]
            return found["error_code"], b"secret" in found["records"]

        site.native.acls.add(deny := acl_of(user, f"!read topic {topic}"))
        assert fetch(1) == (29, False)
        site.send(topic, [b"secret"])
        assert fetch(2) == (29, False)
        site.native.acls.remove(deny)
        assert fetch(3) == (0, True)


def test_items_are_judged_one_by_one_and_by_topic_id(site):
    own, other = site.topic(), site.topic()
    user, other_id = site.user(f"all topic {own}*"), site.rpc("DescribeTopic", "admin", name=other).topic.topic_id
    items = [{"topic": own, "topic_id": other_id}, {"topic": own}, {"topic": "missing"}]
    for results in (
        site.rpc("ProduceOnce", user, batches=[one | {"rows": {"records": [{}]}} for one in items]).results,
        site.rpc("Fetch", user, partitions=items).partitions,
        site.rpc("ListOffsets", user, partitions=[one | {"latest": True} for one in items]).offsets,
    ):
        assert [one.error.code for one in results] == [pb.NOT_AUTHORIZED, pb.OK, pb.NOT_AUTHORIZED]
        assert other not in str(results)
    with pytest.raises(grpc.RpcError):
        site.rpc("DeleteTopic", user, name=own, topic_id=other_id)
    with site.kafka_login(user) as wire:
        assert wire.call("DeleteTopics", 6, topics=[{"topic_id": other_id}])["responses"][0]["error_code"] == 29
        (found,) = wire.call("Metadata", 12, topics=[{"topic_id": other_id}])["topics"]
        assert (found["error_code"], found["name"]) == (29, None)
    assert [topic.name for topic in site.rpc("Metadata", user).topics] == [own]
    site.native.topics.delete(other)
    until(lambda: site.rpc("Fetch", user, partitions=items).partitions[0].error.code == pb.UNKNOWN_TOPIC)
    lines = [json.loads(line.partition("audit: ")[2]) for line in site.logs().splitlines() if "audit: " in line]
    events = {(one["event"], one["principal"], one["host"]) for one in lines if one.get("resource") == f"topic:{other}"}
    assert events == {("allowed", "admin", "127.0.0.1"), ("denied", user, "127.0.0.1")}


@pytest.mark.main_path
def test_only_administrators_get_hashes_or_change_other_users(site):
    user = site.user("describe cluster", "read topic")
    assert "_key" not in str(site.rpc("DescribeSecurity", user))
    assert site.rpc("Fetch", user, partitions=[{"topic": "__cluster"}]).partitions[0].error.code
    with site.client(user) as client:
        for action in client.acls.export_state, client.acls.disable, lambda: client.users.set_password("admin", "x"):
            with pytest.raises(NotAuthorized):
                action()
    with pytest.raises(quorumlog.InvalidRequest, match="without an administrator"):
        site.native.users.delete("admin")
    saved = site.native.acls.export_state()
    site.native.users.delete(user)
    assert "admin" in site.native.acls.import_state(saved)
    assert site.native.acls.export_state() == saved


@pytest.mark.main_path
def test_amqp_replies_need_no_acl_and_virtual_hosts_are_separate(site):
    site.native.amqp.create_vhost("shop")
    with site.amqp(site.user("all topic /shop/*"), vhost="shop") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("rpc")
        with site.amqp(site.user("write topic /shop/rpc"), vhost="shop") as other:
            replies = other.channel()
            name = replies.queue_declare("", exclusive=True).method.queue
            channel.basic_publish("", name, b"reply")
            assert next(replies.consume(name))[2] == b"reply"
    (stored,) = (one.stored_as for one in site.native.amqp.describe().queues if one.name == "rpc")
    outsider = site.user("all topic rpc", "all topic a*", "read topic /shop/other")
    assert site.rpc("Fetch", outsider, partitions=[{"topic": stored}]).partitions[0].error.code == pb.NOT_AUTHORIZED
    with site.amqp(outsider, vhost="shop") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="/shop/rpc"):
            channel.basic_publish("", name, b"v", pika.BasicProperties(headers={"BCC": ["rpc"]}))
