"""ACLs exported as patterns, judged by the node's own evaluation and by a regex engine."""

import random
import re
from itertools import product

import pytest

from quorumlog.common.acls import Acl, amqp_resource
from quorumlog.node.security.policy import Policy
from quorumlog.tools.definitions.permissions import RIGHTS, to_patterns

pytestmark = pytest.mark.processes

NAMES = ["".join(one) for size in (1, 2, 3) for one in product("ab./", repeat=size)] + ["*", "amq.default"]
VHOSTS = ["/", "a", "a/b"]
KINDS = ["topic", "exchange"]


def rabbit_allows(pattern, name):
    return bool(re.search(pattern or "^$", name))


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
