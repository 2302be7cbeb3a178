"""Translated permissions, judged by the node's own evaluation and by a regex engine."""

import random
import re
from itertools import product

import pytest

from quorumlog.node.security.policy import Policy
from quorumlog.proto.acls import Acl, amqp_resource
from quorumlog.tools.definitions.older_clusters import Vhost, to_acls, translate
from quorumlog.tools.definitions.patterns import Names
from quorumlog.tools.definitions.permissions import RIGHTS, to_patterns

NAMES = ["".join(one) for size in (1, 2, 3) for one in product("ab./", repeat=size)] + ["*", "amq.default"]
VHOSTS = ["/", "a", "a/b"]
KINDS = ["topic", "exchange"]
PIECES = [*"aaabb/^$|.?*+", r"\.", r"\*", ".*", ".*", ".+", "[ab]", r"\w", r"\b", "{2}", r"amq\.default"]


def random_pattern(rng, depth=0):
    def piece():
        if depth < 2 and rng.random() < 0.15:
            return f"{rng.choice(['(', '(', '(?:', '(?!'])}{random_pattern(rng, depth + 1)})"
        return rng.choice(PIECES)

    while True:
        try:
            return re.compile("^" * rng.randrange(2) + "".join(piece() for _ in range(rng.randrange(5)))).pattern
        except re.error:
            continue


def rabbit_allows(pattern, name):
    return bool(re.search(pattern or "^$", name))


def test_a_translation_is_never_wider_and_says_when_it_is_narrower():
    rng, useful = random.Random(1), 0
    for _ in range(3000):
        names, exact = translate(pattern := random_pattern(rng))
        ours = {name for name in NAMES for one in names if one.covers(Names(name))}
        theirs = {name for name in NAMES if rabbit_allows(pattern, name)}
        assert ours == theirs if exact else ours <= theirs, pattern
        useful += bool(ours)
    assert useful > 1000


@pytest.mark.slow
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(4))
def test_imported_acls_allow_nothing_that_rabbitmq_refuses(seed):
    rng, allowed = random.Random(seed), 0
    for _ in range(60):
        home, patterns = rng.choice(VHOSTS), {right: random_pattern(rng) for right in RIGHTS}
        restricted = [("write", rng.choice(["a", "b", "*"]))]
        policy = Policy(to_acls("u", Vhost(home), patterns, restricted)[0])
        for vhost, name, kind, right in product(VHOSTS, NAMES, KINDS, RIGHTS):
            assert name.startswith("/") or not policy.allows("u", "describe", "topic", name)
            if policy.allows("u", rng.choice(RIGHTS[right]), kind, amqp_resource(vhost, name), amqp=True):
                allowed += 1
                assert (vhost, rabbit_allows(patterns[right], name)) == (home, True), (patterns, name)
                assert kind == "topic" or (right, name) not in restricted
    assert allowed > 1000


def test_exported_patterns_allow_nothing_that_the_acls_refuse():
    rng, allowed = random.Random(1), 0
    resources = [
        ("*", False),
        *product(["a", "a.", "/", "//", "//a", "///", "/a", "/a/", "/a/b", "/%2F/"], [False, True]),
    ]
    for _ in range(100):
        operations = rng.choices(["all", "all", "read", "write", "create"], k=10)
        acls = [Acl("u", one, rng.choice(KINDS), *rng.choice(resources), rng.random() < 0.2) for one in operations]
        policy, vhost = Policy(acls), rng.choice(VHOSTS)
        for (right, pattern), name, kind in product(to_patterns(vhost, acls).items(), NAMES, KINDS):
            if rabbit_allows(pattern, name):
                allowed += 1
                reached = NAMES if (right, name) == ("write", "amq.default") else [name]
                for operation, one in product(RIGHTS[right], reached):
                    assert policy.allows("u", operation, kind, amqp_resource(vhost, one), amqp=True), (acls, pattern)
    assert allowed > 1000


def test_usual_patterns_are_exact_and_huge_ones_grant_nothing():
    names = {Names("amq.gen", True), Names("a-b"), Names("a-b.", True)}
    assert translate(r"^(amq\.gen.*|a\-b(\..*)?)$") == (names, True)
    for pattern in "(a|b)" * 99, "(" * 4000, "a" * 10**6, "^{username}":
        assert translate(pattern) == (set(), False)


def test_a_publisher_does_not_gain_the_default_exchange():
    acls, lacking = to_acls("u", Vhost("a"), {"configure": "", "write": "^orders", "read": ""})
    assert acls == {Acl("u", "write", "exchange", "/a/orders", True)}
    assert lacking
    with_replies = {"configure": r"^amq\.gen", "write": r"^(amq\.gen|orders)", "read": r"^amq\.gen"}
    assert not Policy(to_acls("u", Vhost("a"), with_replies)[0]).allows("u", "write", "topic", "/a/orders")
