"""ACL evaluation, stored state, SCRAM and the login backoff, without a cluster."""

import hashlib
from base64 import b64decode

import pytest

import quorumlog
from quorumlog.aio.credentials import Credentials
from quorumlog.common.acls import acl_to_wire
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.security.backoff import LoginBackoff
from quorumlog.node.security.decisions import decide
from quorumlog.node.security.policy import Policy
from quorumlog.node.security.sasl import ScramExchange
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand, Founding
from quorumlog.proto.scram import from_salted_password
from tests.node.security.site import CREDENTIALS, acl_of

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("acls", "question", "allowed"),
    [
        (["read topic a"], "read topic ab", False),
        (["read topic a*"], "read topic ab", True),
        (["read topic ab*"], "read topic a", False),
        (["read topic a"], "read group a", False),
        (["read topic a"], "write topic a", False),
        (["read topic a"], "describe topic a", True),
        (["read topic ab", "!all topic a*"], "read topic ab", False),
        (["all topic", "!read topic a"], "describe topic a", True),
        (["!read topic a"], "describe topic a", False),
        (["create cluster"], "create topic a", True),
        (["idempotent-write cluster"], "describe cluster *", False),
        (["all cluster"], "read topic a", False),
    ],
)
@pytest.mark.parametrize("principal", ["ann", "*"])
def test_acls_are_evaluated(acls, question, allowed, principal):
    policy = Policy(acl_of(principal, acl) for acl in acls)
    assert policy.allows("ann", *question.split()) == allowed
    assert policy.allows("bob", *question.split()) == (allowed and principal == "*")
    assert not policy.allows("quorumlog node 3", *question.split())


def test_a_change_applies_once_and_survives_a_snapshot():
    catalogue, restored = Catalogue(), Catalogue()
    catalogue.founding = Founding()
    users, acls = [pb.User(name="ann", credentials=CREDENTIALS)], [acl_to_wire(acl_of("ann", "all cluster"))]
    request = pb.AlterSecurityRequest(create_users=users, add_acls=acls, enabled=True)
    command = ClusterCommand(change_security=decide(catalogue.security, request))
    assert [isinstance(catalogue.apply(index, command), pb.Error) for index in (1, 2)] == [False, True]
    restored.restore(catalogue.snapshot())
    assert restored.security.settings() == pb.SecuritySettings(enabled=True, users=users, acls=acls)
    assert decide(restored.security, request).version == restored.security.version == 1


def acls(principal, *texts):
    return [acl_to_wire(acl_of(principal, text)) for text in texts]


def enabled_with(users, granted):
    state = Catalogue().security
    users = [pb.User(name=name, credentials=CREDENTIALS) for name in users]
    request = pb.AlterSecurityRequest(create_users=users, add_acls=granted, enabled=True)
    state.apply(decide(state, request, certificates=True))
    return state


@pytest.mark.parametrize("certificates", [False, True])
@pytest.mark.parametrize("other", ["Ann", "*"])
@pytest.mark.parametrize(
    "change",
    [
        {"delete_users": ["ann"]},
        {"add_acls": acls("ann", "!alter cluster")},
        {"add_acls": acls("ann", "!describe cluster")},
    ],
)
def test_a_name_without_a_user_administers_only_with_certificates(change, other, certificates):
    state = enabled_with(["ann"], acls("ann", "all cluster") + acls(other, "all cluster"))
    decision = decide(state, pb.AlterSecurityRequest(**change), certificates=certificates)
    assert isinstance(decision, pb.Error) != certificates


@pytest.mark.parametrize(("successor", "refused"), [("Bob", True), ("bob", False), ("*", False)])
def test_a_handover_needs_a_successor(successor, refused):
    state = enabled_with(["ann", "bob"], acls("ann", "all cluster") + acls(successor, "all cluster"))
    decision = decide(state, pb.AlterSecurityRequest(remove_acls=acls("ann", "all cluster")))
    assert isinstance(decision, pb.Error) == refused


def test_a_locked_cluster_can_get_an_administrator_in_steps():
    state = enabled_with([], acls("typo", "all cluster"))
    for step in (
        {"create_users": [{"name": "ann", "credentials": CREDENTIALS}]},
        {"add_acls": acls("ann", "all cluster")},
    ):
        state.apply(decide(state, pb.AlterSecurityRequest(**step)))
    assert state.policy.is_administrator("ann")


def test_scram_gives_the_values_of_rfc_7677():
    salt, ours = b64decode("W22ZaJ0SNY7soEsUEjb6gQ=="), b"%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    credential = from_salted_password("SCRAM-SHA-256", hashlib.pbkdf2_hmac("sha256", b"pencil", salt, 4096), salt, 4096)
    final = b"c=biws,r=rOprNGfwEbeRWgbNEkqO" + ours + b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    exchange = ScramExchange(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO", ours)
    assert exchange.verify(credential, final) == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="


def test_parallel_guesses_get_one_answer_a_second():
    backoff = LoginBackoff()
    answers = [backoff.delay("a", "ann", False, tick / 100) for tick in range(10_000)]
    assert 100 <= len(answers) - answers.count(None) <= 110
    assert backoff.delay("a", "ann", True, 100) != 0
    assert backoff.delay("b", "ann", True, 100) == backoff.delay("a", "ann", True, 110) == 0


def test_a_password_leaves_the_machine_in_the_clear_only_on_request():
    for address in "localhost:1", "127.0.0.2:1", "[::1]:1":
        Credentials("ann", "secret").check_plain_text(address)
    Credentials("ann", "secret", insecure=True).check_plain_text("node.invalid:1")
    with pytest.raises(quorumlog.InvalidRequest, match="without encryption"):
        Credentials("ann", "secret").check_plain_text("node.invalid:1")
