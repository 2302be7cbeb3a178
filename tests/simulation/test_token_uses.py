"""What logins by token record and log, in virtual time."""

import json
import logging
import random
from dataclasses import replace

import pytest

from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.node.api.audit import DISTINCT_MAX, SUM_SECONDS
from quorumlog.node.api.context import RequestContext
from quorumlog.node.security.decisions import decide
from quorumlog.node.security.state import SecurityState
from quorumlog.node.security.token_uses import decide_uses
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import TokenUse
from tests.simulation.helpers.security import log_in_by_token, recorded_groups
from tests.simulation.scenes import restart, with_topic

pytestmark = pytest.mark.simulated


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("seed", range(10))
def test_groups_names_and_deletions_follow_a_model_through_snapshots(seed, monkeypatch):
    monkeypatch.setattr("quorumlog.node.security.state.SEEN_USERS_MAX", 3)
    rng, state, used, expected, deleted = random.Random(seed), SecurityState(), [], set(), 0
    for now in range(100, 300):
        if rng.random() < 0.03:
            state.apply(decide(state, pb.AlterSecurityRequest(delete_users=["oidc:a"]), now_ms=now))
            used, expected, deleted = [], set(), now
        groups, issued, expires = rng.sample("abcde", rng.randrange(3)), now - rng.randrange(9), now + rng.randint(1, 9)
        times = {"issued_ms": issued, "expires_ms": expires}
        use = TokenUse(user={"name": "oidc:a", "last_login_ms": now}, groups=groups, times=times, owns=True)
        command = decide_uses(state, [use, TokenUse(user={"name": f"oidc:{now}", "last_login_ms": now})])
        before = expected if used else None
        if issued > deleted:
            used += [(group, issued, expires) for group in ("", *groups)]
            expected = {group for group, start, end in used if group and (end > now or start > issued)}
            used = [one for one in used if one[0] in ("", *expected)]
        assert command.HasField("change_security") == (bool(used) and expected != before)
        if command.HasField("change_security"):
            state.apply(command.change_security)
        state.record_logins(command.record_logins)
        if rng.random() < 0.2:
            stored, state = state.stored(), SecurityState()
            state.restore(stored)
        assert set(state.token_users.get("oidc:a", pb.TokenUser()).groups) == expected
        assert len(state.seen_users) <= 3
        assert ("oidc:a" in state.seen_users) == bool(used)


def test_a_group_lasts_as_long_as_any_token_on_any_node_and_until_the_next_login():
    world, _ = with_topic(pace=Pace())
    first, second, third = world.nodes.values()
    log_in_by_token(first, "ab", valid_seconds=20)  # before there is a record
    world.run(1)
    log_in_by_token(second, "ab", valid_seconds=2, stores_route=True)
    assert recorded_groups(world, 5) == "ab"
    version = first.broker.catalogue.security.version
    log_in_by_token(third, "a", valid_seconds=100)
    assert recorded_groups(world) == "ab"
    log_in_by_token(first, "ab", valid_seconds=40)
    world.run(1)
    for node in world.nodes.values():
        restart(world, node)
    world.run(20)
    log_in_by_token(third, "a", valid_seconds=100)
    assert recorded_groups(world, 30) == "ab"
    assert first.broker.catalogue.security.version == version
    log_in_by_token(third, "a", valid_seconds=100)
    assert recorded_groups(world) == "a"


@pytest.mark.sweep(quick=0)
def test_a_fleet_that_reconnects_causes_few_entries_and_lines_and_is_counted_in_full(caplog):
    world, _ = with_topic(pace=Pace())
    node, fleet = world.nodes[1], [RequestContext("amqp", f"oidc:{n}", host=str(n)) for n in range(1000)]
    audit, applied = node.api.access.audit, node.broker.cluster.applied
    with caplog.at_level(logging.INFO, "quorumlog.audit"):
        for context in fleet * 3:
            log_in_by_token(node, "a", valid_seconds=100, user=context.principal)
            audit.login(context)
            audit.login(context)  # a further call on the connection
            audit.allowed(replace(context, principal="worker"), "create_queue", "topic:jobs")
        for operation in "delete_queue", "create_queue":
            audit.allowed(replace(context, principal="worker"), operation, "topic:jobs")
        for _ in range(int(SUM_SECONDS) + 1):
            node.api.tokens.tick()
            world.run(1)
    assert len(node.broker.catalogue.security.seen_users) == len(fleet)
    assert node.broker.cluster.applied - applied < 30
    events = [json.loads(one.getMessage()) for one in caplog.records if one.name == "quorumlog.audit"]
    logins = [one.get("count", 1) for one in events if "login" in (one["event"], one.get("of"))]
    assert (sum(logins), len(logins)) == (3000, 4 * DISTINCT_MAX + 1)
    assert [one.get("count", 1) for one in events if "resource" in one] == [1, 2999, 1, 1]
