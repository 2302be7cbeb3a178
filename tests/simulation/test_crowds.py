"""Many clients come at once, and some leave before they are served."""

import hashlib
from types import SimpleNamespace

import pytest

from quorumlog.node.api.context import MemoryPool, RequestContext
from quorumlog.node.broker.amqp.cluster import DECLARATIONS_MAX
from quorumlog.node.groups.kafka.classic import ClassicGroup
from quorumlog.node.groups.kafka.errors import GroupError
from quorumlog.node.groups.kafka.messages import Join
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.security.decisions import decide
from quorumlog.node.security.password_checks import Check, PasswordChecks
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClassicMember, ClassicState, ClusterCommand
from quorumlog.proto.scram import from_salted_password
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.scenes import founded

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def shop(password):
    salted = hashlib.pbkdf2_hmac("sha256", password, b"salt", 4096)
    return pb.User(name="shop", credentials=[from_salted_password("SCRAM-SHA-256", salted, b"salt", 4096)])


class Logins:
    """Logs in at node 1, where a hash takes 20 ms."""

    def __init__(self):
        self.world, self.hashes = founded(1), 0
        self.node = self.world.nodes[1]
        self.node.api.logins.offload = self._offload
        self.alter(create_users=[shop(b"right")])

    def _offload(self, work, done):
        self.hashes += 1
        self.node.broker.context.tasks.later(0.02, lambda: done(work()))

    def alter(self, **request):
        broker, outcomes = self.world.nodes[2].broker, []
        change = decide(broker.catalogue.security, pb.AlterSecurityRequest(**request), now_ms=broker.clock.wall_ms())
        broker.cluster.submit(ClusterCommand(change_security=change), 10, outcomes.append)
        self.world.run_until(lambda: bool(outcomes), 10, "the change is not made")

    def begin(self, password, host="10.0.0.1"):
        caller = SimpleNamespace(reservation=MemoryPool(1 << 20).open(host), results=[])
        context = RequestContext("amqp", reservation=caller.reservation, host=host)
        self.node.api.logins.log_in(context, "shop", password, caller.results.append)
        return caller

    def result(self, caller):
        self.world.run_until(lambda: bool(caller.results), 10, "no answer")
        (result,) = caller.results
        return result.code if isinstance(result, pb.Error) else result.principal


def test_a_fleet_costs_one_hash_and_its_password_ends_with_the_change():
    logins = Logins()
    assert set(map(logins.result, [logins.begin(b"right") for _ in range(1500)])) == {"shop"}
    assert logins.hashes == 1
    assert logins.result(logins.begin(b"new")) == pb.UNAUTHENTICATED
    logins.alter(update_users=[shop(b"new")], keep_previous_ms=3000)
    assert [logins.result(logins.begin(password)) for password in (b"right", b"new")] == ["shop", "shop"]
    logins.world.run(4)
    assert set(map(logins.result, [logins.begin(b"right") for _ in range(300)])) == {pb.UNAUTHENTICATED}
    assert (logins.result(logins.begin(b"new")), logins.hashes) == ("shop", 4)
    logins.alter(update_users=[shop(b"newer")])
    assert [logins.result(logins.begin(password)) for password in (b"new", b"newer")] == [pb.UNAUTHENTICATED, "shop"]
    logins.alter(delete_users=["shop"])
    assert logins.result(logins.begin(b"newer")) == pb.UNAUTHENTICATED


def test_a_remembered_password_does_not_overtake_guesses_of_its_host_but_those_of_others():
    logins = Logins()
    assert logins.result(logins.begin(b"right")) == "shop"
    for number in range(100):
        logins.begin(b"guess %d" % number)
    lucky, bystander = logins.begin(b"right"), logins.begin(b"right", "10.0.0.2")
    assert logins.result(bystander) == "shop"
    assert logins.hashes < 6
    assert logins.result(lucky) == pb.THROTTLED
    assert logins.hashes < 15


def test_a_full_line_refuses_the_password_of_a_waiting_login_like_any_other():
    checks, (credential,) = PasswordChecks(lambda *_: None), shop(b"right").credentials

    def add(password, host="10.0.0.1"):
        return checks.add(host, Check(password, credential, None, lambda: True, lambda _: None))

    assert all(map(add, [b"being hashed", b"right"]))
    assert not all(add(b"guess %d" % number) for number in range(10_000))
    assert not add(b"right")
    assert add(b"right", "10.0.0.2")


def test_nothing_is_hashed_for_those_who_have_left_and_leaving_does_not_undo_a_guess():
    logins = Logins()
    for number in range(100):
        logins.begin(b"%d" % number, f"10.0.1.{number}").reservation.close()
    assert (logins.result(logins.begin(b"right")), logins.hashes) == ("shop", 1)
    for number in range(6):
        guesser, hashes = logins.begin(b"%d" % number), logins.hashes
        logins.world.run_until(lambda before=hashes: logins.hashes > before, 1, "the guess is not hashed")
        guesser.reservation.close()
    lucky = logins.begin(b"right")
    logins.world.run(0.5)
    assert not lucky.results
    assert logins.result(lucky) == "shop"


def test_declarations_of_clients_that_have_left_are_dropped_unless_something_depends_on_them():
    world = founded(1)
    node = world.nodes[1]
    *crowd, publisher, hasty, patient = (AmqpClient(world, node).open() for _ in range(120))
    before = node.broker.cluster.applied
    for client in crowd:
        client.send(Method.QUEUE_DECLARE, "", False, False, True, False, False, b"")
    publisher.send(Method.QUEUE_DECLARE, "t", False, True, False, False, False, b"")
    publisher.publish(b"kept")
    hasty.send(Method.QUEUE_DECLARE, "no-wait", False, True, False, False, True, b"")
    for client in *crowd, publisher, hasty:
        client.close()
    assert patient.declare("mine").queue == "mine"
    world.run(3)
    assert patient.declare("t", passive=True).message_count == 1
    assert patient.declare("no-wait", passive=True).queue == "no-wait"
    assert not node.broker.catalogue.amqp.transient
    assert not any(client.account.held_bytes for client in crowd)
    assert node.broker.cluster.applied - before < 1.5 * DECLARATIONS_MAX


def test_a_kafka_group_starts_its_generation_without_newcomers_that_have_left():
    group, results = ClassicGroup(ClassicState(), GroupSettings(), 0), {}

    def join(name, *, new, has_left):
        request = Join(name, "test", ClassicMember(protocols=[{"name": "range"}]), has_left=lambda: has_left)
        group.join(request, name if new else "", lambda result: results.update({name: result}), 0)

    join("old", new=True, has_left=False)
    join("gone", new=True, has_left=True)
    join("new", new=True, has_left=False)
    join("old", new=False, has_left=True)  # it owns partitions, and keeps its session
    for send in group.outbox:
        send(GroupError.NONE)
    assert {member[0] for member in results["old"].members} == set(group.stored().members) == {"old", "new"}
