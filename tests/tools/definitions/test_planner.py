"""Reading files and planning imports, without a cluster."""

import json
import re
from contextlib import suppress
from itertools import product

import pytest

from quorumlog.aio.managing.amqp import AmqpTopology
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.scram import matches
from quorumlog.tools.definitions.document import DefinitionsInvalid, parse
from quorumlog.tools.definitions.export import of_cluster
from quorumlog.tools.definitions.plan import Present
from quorumlog.tools.definitions.planner import make_plan
from tests.tools.definitions.sample import sample, user

pytestmark = pytest.mark.processes

EMPTY = AmqpTopology(["/"], [], [], [], [], {"/": "classic"})


def plan_of(document, vhost=None):
    data = document if isinstance(document, bytes) else json.dumps(document).encode()
    return make_plan(parse(data), Present(EMPTY), vhost)


def steps(plan):
    return {kind: [arguments for _, arguments in found] for kind, found in plan.steps.items()}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_an_edited_file_of_release_3_imports_alike(encoding):
    old = sample()
    for entry in old["users"]:
        entry["tags"] = ",".join(entry["tags"])
        del entry["hashing_algorithm"]
    old["policies"][0]["definition"]["ha-mode"] = "all"
    old["queues"][1] |= {"arguments": [], "durable": "true", "type": "rabbit_stream_queue"}
    plan = plan_of(json.dumps(old, indent="\t", ensure_ascii=False).replace("\n", "\r\n").encode(encoding))
    current = sample()
    current["policies"][0]["apply-to"] = "classic_queues"
    new = plan_of(current)
    assert (steps(plan), plan.security) == (steps(new), new.security)
    assert {one.place for one in plan.skipped} == {"users[2]", "permissions[2]"}
    assert [one.place for one in plan.partial] == ["policies[0]"]


@pytest.mark.parametrize(
    ("before", "after", "place"),
    [
        ("9}", "\n-Infinity}", "line 2, column 1"),
        ("9}", "9\n,}", "line 2, column 1"),
        ("9}", '"9"}', "policies[0].definition"),
        ("^(?!", "((", "policies[0].pattern"),
        ('"c2Fs', '"', "users[0].password_hash"),
        ('"durable": true', '"durable": 1', "exchanges[0].durable"),
        ('"shop", "source"', '"shpo", "source"', "bindings[0].vhost"),
        ('"exchanges"', '"queues"', "'queues'"),
    ],
)
def test_a_broken_file_names_the_place(before, after, place):
    with pytest.raises(DefinitionsInvalid, match=re.escape(place)):
        plan_of(json.dumps(sample()).replace(before, after).encode())


def test_any_value_in_any_field_is_planned_or_refused():
    document = sample() | {
        "quorumlog_acls": [{"principal": "*", "operation": "read", "resource_type": "group", "name": "g"}]
    }
    document["users"].pop()
    for entry in (document, *(entries[0] for entries in document.values())):
        for key, original in entry.items():
            for entry[key] in (
                None,
                True,
                2**70,
                1.5,
                "",
                "x" * 300,
                "\ud800",
                [[]],
                [{}],
                {"x-queue-type": []},
                original,
            ):
                with suppress(DefinitionsInvalid):
                    assert json.dumps(plan_of(document).report())


def test_an_emptied_policy_still_hides_a_lower_one():
    document = sample()
    document["policies"] += [
        {"vhost": "shop", "name": name, "pattern": pattern, "priority": priority, "definition": {"ha-mode": "all"}}
        for name, pattern, priority in [("high", "", 1), ("low", "", -1)]
    ]
    assert [one["name"] for one in steps(plan_of(document))["policies"]] == ["cap", "high"]
    document["policies"][1]["pattern"] = "(?<!a)$"
    with pytest.raises(DefinitionsInvalid, match=r"policies\[1\].pattern.*'cap'"):
        plan_of(document)


@pytest.mark.parametrize(
    ("apply_to", "more", "targets"),
    [
        ("classic_queues", {"delivery-limit": 3}, []),
        ("quorum_queues", {"queue-mode": "lazy"}, []),
        ("quorum_queues", {"ha-mode": "all"}, []),
        ("queues", {"ha-mode": "all", "delivery-limit": 3}, []),
        ("all", {"ha-sync-mode": "automatic"}, ["classic_queues"]),
        ("all", {"ha-mode": "all", "alternate-exchange": "lost"}, ["classic_queues", "exchanges"]),
        ("queues", {"federation-upstream-set": "all"}, ["queues"]),
    ],
)
def test_a_policy_applies_only_where_rabbitmq_applied_it(apply_to, more, targets):
    policy = {"vhost": "/", "name": "cap", "pattern": "", "apply-to": apply_to, "definition": {"max-length": 5, **more}}
    plan = plan_of({"policies": [policy]})
    assert [one["apply_to"] for one in steps(plan)["policies"]] == targets
    assert bool(plan.skipped) == (not targets)


def test_our_own_export_keeps_a_policy_that_rabbitmq_would_not_apply():
    policy = {"vhost": "/", "name": "safe", "pattern": "", "apply-to": "classic_queues"}
    policy["definition"] = {"dead-letter-strategy": "at-least-once"}
    assert plan_of({"product_name": "quorumlog", "policies": [policy]}).imported["policies"] == 1


def test_one_vhost_is_selected_or_placed():
    assert not +plan_of(sample(), "/").imported
    assert steps(plan_of(sample(), "shop")) == steps(plan_of(sample()))
    single = {"queues": [{"name": "q"}]}
    assert steps(plan_of(single, "new"))["queues"][0]["vhost"] == "new"
    with pytest.raises(DefinitionsInvalid, match="--vhost"):
        plan_of(single)


def test_an_edit_of_an_export_wins_over_its_exact_acls():
    security = pb.SecuritySettings(users=plan_of({"users": [user("bob")]}).security.users)
    for operation, kind in product(("create", "delete", "read", "write"), ("exchange", "topic")):
        security.acls.add(principal="bob", operation=operation, resource_type=kind, name="*")
    document = of_cluster(EMPTY, security)
    assert sorted(map(str, plan_of(document).security.acls)) == sorted(map(str, security.acls))
    document["permissions"][0] |= {"configure": "", "write": ""}
    edited = plan_of(document).security
    assert "bob" not in {acl.principal for acl in edited.acls}
    assert list(edited.grants.permissions) == [pb.VhostPermission(user="bob", vhost="/", read=".*")]


def test_tags_and_patterns_are_exported_as_written_beside_acls():
    document = {
        "users": [user("ann", "monitoring", "x"), {"name": "certified", "tags": "", "password_hash": ""}],
        "permissions": [{"user": "ann", "vhost": "/", "configure": "", "write": "[ab]+$", "read": r"^(?!a)\p{L}+"}],
        "topic_permissions": [{"user": "ann", "vhost": "/", "exchange": "x", "write": "^{username}", "read": ""}],
    }
    plan = plan_of(document)
    assert not plan.skipped
    plan.security.acls.add(principal="ann", operation="read", resource_type="topic", name="payroll")
    exported = of_cluster(EMPTY, plan.security)
    assert [one["tags"] for one in exported["users"]] == [["monitoring", "x"], []]
    assert all(exported[kind] == document[kind] for kind in ("permissions", "topic_permissions"))
    assert plan_of(exported).security == plan.security
    document["topic_permissions"][0]["write"] = "(?<!a)b"
    [skipped], [limit] = (plan := plan_of(document)).partial, plan.security.grants.topic_permissions
    assert ("lookbehind" in skipped.reason, limit.write) == (True, "")


def test_the_hash_of_an_empty_password_is_no_login():
    [imported] = plan_of({"users": [user("certified", password="")]}).security.users
    assert not matches(imported.credentials[0], b"")
