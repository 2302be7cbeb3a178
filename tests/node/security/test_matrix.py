"""Every operation of every protocol: anonymous, with a wrong password, without permission, and with just enough.

A case lists the permissions that it needs. Each is also denied alone, to a user who has everything else.
"""

import ast
import threading

import grpc
import pytest
from google.protobuf.json_format import MessageToDict
from pika.exceptions import ChannelClosedByBroker, ProbableAuthenticationError

from quorumlog.common.acls import RESOURCE_TYPES
from quorumlog.node.api.rules import RULES
from quorumlog.node.listeners.amqp.codec import Method
from tests.harness.waiting import until
from tests.node.listeners.kafka.wire import BY_NAME, Wire, request
from tests.node.security.operations import AMQP, GRPC, KAFKA, TO_CONNECT, VIEW, T, kafka_version, leaves
from tests.node.security.site import METHODS, PASSWORD
from tests.tidy.sources import SOURCES, calls

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PUBLIC = {"Hello", "WhoAmI", "ApiVersions", "SaslHandshake", "SaslAuthenticate"}
# These filter instead of refusing: what only a permitted caller sees.
LISTED = {"ListGroups": "g", "ListQueues": "on-t", "ListTransactions": "open", "DescribeAmqp": "e", "Checks": "t"}
LISTED["DescribeActivity"] = "on-t"
LISTED["FindSchedules"] = "t"


KAFKA_CODES = {"topic": 29, "group": 30, "cluster": 31, "transactional-id": 53}


# These name no resource: they act on the connection or on its own deliveries, or only a server sends them.
AMQP_OTHERS = ("connection", "channel", "confirm", "tx", "basic_qos", "basic_cancel", "basic_ack", "basic_nack")
AMQP_OTHERS += ("basic_reject", "basic_recover", "basic_deliver", "basic_return", "basic_get_empty")


@pytest.fixture(scope="module")
def nobody(site):
    """Creates the resources, and a user without permissions."""
    site.native.topics.create("t", partitions=1)
    site.native.queues.create("q")
    site.native.queues.create("on-t", topic="t")
    with site.native.producer(transactional_id="x") as producer, producer.transaction():
        producer.send("t", b"v")
    half = {"rows": {"records": [{}]}, "checker": "c", "check_after_ms": 1}
    assert not site.rpc("ProduceOnce", "admin", batches=[T | {"delayed": half}]).results[0].error.code

    def succeeded(method, **fields):
        try:
            return site.rpc(method, "admin", **fields)
        except grpc.RpcError:  # until the coordinator is elected
            return None

    until(lambda: succeeded("CommitOffsets", **GRPC["CommitOffsets"][0]))
    identity = until(lambda: succeeded("InitTransactions", transactional_id="open", timeout_ms=900_000)).producer
    until(lambda: succeeded("AddToTransaction", transactional_id="open", producer=identity, groups=["other"]))
    with site.amqp("admin") as connection:
        channel = connection.channel()
        channel.exchange_declare("e")
        channel.exchange_bind("ql.topics", "e", "t")
    return site.user()


def refused_users(site, nobody, needs):
    """Users that must be refused, each with the type of resource that it lacks."""
    everything = [f"all {kind}" for kind in RESOURCE_TYPES]
    yield from ((nobody, need.split()[1]) for need in needs[:1])
    yield from ((site.user(*everything, f"!{need}"), need.split()[1]) for need in needs)


@pytest.mark.parametrize("name", METHODS)
def test_grpc(site, nobody, name):
    fields, *needs = GRPC[name]

    def outcome(user, password=PASSWORD):
        answered = threading.Event()

        def requests():
            yield fields
            answered.wait()

        try:
            if METHODS[name].client_streaming:
                response = next(site.invoke(name, user, requests(), password))
            else:
                response = site.invoke(name, user, fields, password)
        except grpc.RpcError as error:
            if error.code().name in ("UNKNOWN", "DEADLINE_EXCEEDED", "INTERNAL"):
                raise
            return {"UNAUTHENTICATED": "no login", "PERMISSION_DENIED": "denied"}.get(error.code().name, "served")
        finally:
            answered.set()
        values = leaves(MessageToDict(response) | {"refusals": []})  # Status also lists those of other callers
        return "denied" if "NOT_AUTHORIZED" in values or (name in LISTED and LISTED[name] not in values) else "served"

    assert outcome(None) == ("served" if name in PUBLIC else "no login")
    for user, _ in refused_users(site, nobody, needs):
        assert outcome(user) == "denied"
    user = site.user(*needs)
    assert outcome(user) == "served"
    assert outcome(user, "wrong") == "no login"


@pytest.mark.parametrize("name", BY_NAME)
def test_kafka(site, nobody, name):
    (fields, *needs), version = KAFKA[name], kafka_version(name)

    def refusals(user):
        with site.kafka_login(user) as wire:
            response = wire.call(name, version, **fields)
        if name in LISTED and LISTED[name] not in leaves(response):
            return {KAFKA_CODES[needs[0].split()[1]]}
        return set(leaves(response, "error_code")) & set(KAFKA_CODES.values())

    with Wire(site.addresses[1]) as wire:
        wire.send(name, version, **fields)
        assert wire.is_closed() == (name not in PUBLIC)
    for user, kind in refused_users(site, nobody, needs):
        assert refusals(user) == {KAFKA_CODES[kind]}
    user = site.user(*needs)
    assert not refusals(user)
    with Wire(site.addresses[1]) as wire:
        message, refusal = site.begin_wrong_login(wire, user)
        login = request("SaslAuthenticate", 2, auth_bytes=message)
        wire.socket.sendall(login + request(name, version, **fields))
        assert refusal in wire.file.read(int.from_bytes(wire.file.read(4)))
        assert wire.is_closed()


@pytest.mark.parametrize(
    ("api", "kind", "need"),
    [
        ("DescribeConfigs", 4, "describe-configs cluster"),
        ("IncrementalAlterConfigs", 4, "alter-configs cluster"),
        ("DescribeConfigs", 32, "describe-configs group 1"),
        ("IncrementalAlterConfigs", 32, "alter-configs group 1"),
    ],
)
def test_kafka_configs_of_brokers_and_groups(site, nobody, api, kind, need):
    for user, lacks in (*refused_users(site, nobody, [need]), (site.user(need), "")):
        with site.kafka_login(user) as wire:
            response = wire.call(api, 1, resources=[{"resource_type": kind, "resource_name": "1"}])
        assert leaves(response, "error_code") == [KAFKA_CODES.get(lacks, 0)]


def test_kafka_shows_a_user_its_own_operations_and_topics(site, nobody):
    read, describe = 1 << 3 | 1 << 10, 1 << 8  # any permission on a topic or group includes describe-configs
    with site.kafka_login(site.user("read topic t", "read group g", VIEW)) as wire:
        responses = [
            wire.call("DescribeTopicPartitions", 0),
            wire.call("DescribeGroups", 5, groups=["g"], include_authorized_operations=True),
            wire.call("DescribeCluster", 0, include_cluster_authorized_operations=True),
        ]
        assert leaves(responses, "authorized_operations") == [read | describe, read | describe, describe]
        assert leaves(wire.call("DescribeLogDirs", 4), "name") == ["t"]


@pytest.mark.parametrize("case", AMQP, ids=lambda case: case[0])
def test_amqp(site, nobody, case):
    method, fields, *needs = case

    def run(user, password=PASSWORD):
        with site.amqp(user, password) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            getattr(channel, method)(**fields)

    for user, _ in refused_users(site, site.user(TO_CONNECT), needs):
        with pytest.raises(ChannelClosedByBroker, match=r"403.*permission"):
            run(user)
    run(user := site.user(*needs or [TO_CONNECT]))
    with pytest.raises(ProbableAuthenticationError, match="403"):
        run(user, "wrong")


def test_amqp_has_no_anonymous_client_and_no_method_without_a_case(site):
    with pytest.raises(ProbableAuthenticationError, match="403"):
        site.amqp("guest", "guest")
    names = {method.name.lower() for method in Method}
    wanted = {name for name in names if not name.endswith("_ok") and not name.startswith(AMQP_OTHERS)}
    assert wanted == {case[0] for case in AMQP}


def test_every_operation_in_the_source_has_a_rule():
    checks = (
        "serving",
        "admit",
        "authorize",
        "admit_with_metadata",
        "when_current",
        "allows",
        "check",
        "check_queue",
    )
    checks += ("check_topics", "topic_errors", "filtered", "_run", "_access.queue", "_access.exchange")
    used = {
        next((one.value for one in call.args if isinstance(one, ast.Constant) and isinstance(one.value, str)), "hello")
        for source in SOURCES
        if source.name.startswith(("node/api/", "node/listeners/"))
        for _, called, call in calls(source)
        if called.endswith(checks) and not any(ast.unparse(one).lower() == "operation" for one in call.args)
    }
    assert len(used) > 50
    assert used <= RULES.keys()
