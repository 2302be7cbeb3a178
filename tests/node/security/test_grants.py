"""RabbitMQ's tags and patterns in the permission check and in the replicated state, without a cluster."""

import random
import re
from itertools import product

import pytest

from quorumlog.common.acls import amqp_resource
from quorumlog.common.amqp.grants import key_of, to_wire
from quorumlog.node.security import grants
from quorumlog.node.security.decisions import decide
from quorumlog.node.security.grants import BIND, Grants
from quorumlog.node.security.policy import Policy
from quorumlog.node.security.principals import TokenPrincipal
from quorumlog.node.security.state import SecurityState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeSecurity, ClusterSnapshot
from quorumlog.tools.backup.plan import settings
from tests.node.security.site import CREDENTIALS, acl_of

pytestmark = pytest.mark.processes

LONG_VHOST = "/" * 255


def permission(pattern, user="u", vhost="/"):
    return pb.VhostPermission(user=user, vhost=vhost, configure=pattern, write=pattern, read=pattern)


def alter(state, vhosts=None, **fields):
    if not isinstance(change := decide(state, pb.AlterSecurityRequest(**fields), vhosts=vhosts), pb.Error):
        state.apply(ChangeSecurity.FromString(change.SerializeToString()))
    return change


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["", "^$", ".*", "b", "^a", "b$", r"^(?!a\.).*", "(?i)^[A-B]{2}$", "^/"])
def test_a_pattern_matches_anywhere_in_a_name_and_only_in_its_vhost(pattern):
    vhosts = "/", "a", "a/b", "%2F", LONG_VHOST
    for home, vhost, name in product(vhosts, vhosts, ["a", "ab", "aba", "a.b", "/a/b", "b/a", "ü\udcff"]):
        policy, resource = Policy(grants=Grants([permission(pattern, vhost=home)])), amqp_resource(vhost, name)
        expected = home == vhost and bool(pattern and re.search(pattern, name))
        assert policy.allows("u", "write", "exchange", resource) == expected
        assert policy.allows("u", "read", "topic", resource, amqp=True) == expected
        assert not any(policy.allows("u", "read", kind, resource) for kind in ("topic", "group", "cluster"))


def test_a_deny_wins():
    denies = [acl_of("*", "!write topic a"), acl_of("u", "!all cluster"), acl_of("v", "!write exchange amq.default")]
    stored = [permission(".*"), permission(".*", "v"), pb.UserTags(user="u", tags=["administrator"])]
    policy = Policy(denies, grants=Grants(stored))
    for operation, name in product(("write", BIND), "ab"):
        assert policy.allows("u", operation, "topic", name, amqp=True) == (name == "b")
    assert not policy.allows("v", "write", "topic", "b", amqp=True)
    assert not policy.is_administrator("u")


def test_the_queue_of_a_delayed_exchange_stays_closed():
    policy = Policy(grants=Grants([permission(".*")]))
    assert not any(policy.allows("u", one, "topic", "amq.delayed.x", amqp=True) for one in ("read", "write", "delete"))


def test_a_token_user_has_the_patterns_of_its_groups():
    policy = Policy(groups={"oidc:ann": ["shop"]}, grants=Grants([permission("^a", "oidc-group:shop")]))
    assert policy.allows(TokenPrincipal("oidc:bob", ["shop"]), "read", "exchange", "a")
    assert not policy.allows(TokenPrincipal("oidc:bob"), "read", "exchange", "a")
    assert "oidc:ann" in policy.owners("exchange", "a", False)


def test_a_repeated_check_runs_no_pattern(monkeypatch):
    policy = Policy(grants=Grants([permission("^a")]))
    assert policy.allows("u", "write", "exchange", "a")
    monkeypatch.delattr(grants, "matcher")
    assert policy.allows("u", "write", "exchange", "a")


@pytest.mark.parametrize(
    ("pattern", "named"),
    [
        ("a(?=b)", "lookahead"),
        ("^(?!a)|b", "lookahead"),
        ("(?<!a)b", "lookbehind"),
        (r"(a)\1", "backreference"),
        ("a++", "possessive"),
        ("[a", "missing ]"),
        ("a" * 5000, "too long"),
    ],
    ids=lambda text: text[:20],
)
def test_what_re2_cannot_express_is_refused_by_name(pattern, named):
    assert named in alter(SecurityState(), set_grants=to_wire([permission(pattern)])).message


def test_the_last_administrator_keeps_its_tag_and_its_password():
    state, tagged = SecurityState(), {"tags": [{"user": "u", "tags": ["administrator"]}]}
    alter(state, create_users=[{"name": "u", "credentials": CREDENTIALS}], set_grants=tagged, enabled=True)
    assert state.enabled
    for fields in (
        {"set_grants": {"tags": [{"user": "u"}]}},
        {"remove_grants": tagged},
        {"update_users": [{"name": "u"}], "set_grants": tagged},
        {"delete_users": ["u"]},
    ):
        assert "without an administrator" in alter(state, **fields).message


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_changes_agree_with_a_model_a_snapshot_and_a_restore(seed):
    rng, state, model = random.Random(seed), SecurityState(), {}
    alter(state, create_users=[{"name": "other", "credentials": CREDENTIALS}])
    for _ in range(150):
        user, vhost, text = rng.choice(["u", "v"]), rng.choice("ab"), rng.choice("xy")
        limit = pb.TopicPermission(user=user, vhost=vhost, exchange=rng.choice("ef"), write=text)
        grant = rng.choice([permission(text, user, vhost), pb.UserTags(user=user, tags=[text]), limit])
        before, version = dict(model), state.version
        match rng.randrange(6):
            case 0:
                alter(state, delete_users=[user])
                model = {key: one for key, one in model.items() if key.user != user}
            case 1:
                state.on_vhosts_deleted([vhost])
                model = {key: one for key, one in model.items() if key.vhost != vhost}
            case 2:
                alter(state, remove_grants=to_wire([grant]))
                model.pop(key_of(grant), None)
            case _:
                alter(state, set_grants=to_wire([grant]))
                model[key_of(grant)] = grant
        assert state.version == version + (model != before)
        (follower := SecurityState()).restore(state.stored())
        request = settings(ClusterSnapshot(security=state.stored()), ClusterSnapshot(), []).security
        (restored := SecurityState()).apply(decide(restored, request))
        assert [one.policy.rabbitmq.by_key for one in (state, follower, restored)] == [model] * 3
        assert state.stored().put.HasField("grants") == bool(model)
