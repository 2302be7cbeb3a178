"""Kafka's tools change one SCRAM mechanism at a time, and a user still has only one password."""

import random
from itertools import count

import pytest

from quorumlog.node.security.decisions import decide
from quorumlog.node.security.scram_changes import PAIRING_MS, plan_change
from quorumlog.node.security.state import SecurityState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeScram
from quorumlog.proto.scram import HASHES, from_salted_password

SHA_256, SHA_512 = HASHES


def change(state, password=0, mechanisms=(), *, delete=(), by="admin", now_ms=0):
    """Change the user ann, and return the code of a refusal. The salt is the password, so that tests can read it."""
    secret = str(password).encode()
    given = [from_salted_password(one, secret, secret, 4096) for one in mechanisms]
    plan = plan_change(state, ChangeScram(user="ann", set=given, delete=delete), by, now_ms)
    if isinstance(plan, pb.Error):
        return plan.code
    command = decide(state, plan.request, now_ms=now_ms)
    command.first_mechanisms.extend(filter(None, [plan.first_mechanism]))
    state.apply(command)
    return None


def passwords(state):
    return {one.mechanism: int(one.salt) for one in state.users["ann"].credentials}


@pytest.mark.parametrize("second", [{"by": "another"}, {"now_ms": PAIRING_MS + 1}])
def test_a_mechanism_that_may_have_another_password_is_refused(second):
    state = SecurityState()
    change(state, 1, [SHA_256])
    assert change(state, 2, [SHA_512], **second) == pb.INVALID_REQUEST
    assert passwords(state) == {SHA_256: 1}
    assert change(state, 2, [SHA_512], delete=[SHA_256], **second) is None
    assert passwords(state) == {SHA_512: 2}


def test_repeating_a_credential_changes_nothing():
    state = SecurityState()
    change(state, 1, HASHES)
    before = state.stored()
    for mechanisms in [SHA_256], [SHA_512], [SHA_512, SHA_256]:
        assert change(state, 1, mechanisms) is None
        assert state.stored() == before


def test_a_tool_can_move_a_user_to_another_mechanism():
    state = SecurityState()
    assert change(state, delete=[SHA_256]) == pb.UNKNOWN_USER
    change(state, 1, HASHES)
    change(state, 2, [SHA_512])
    assert change(state, delete=[SHA_256]) is None
    assert passwords(state) == {SHA_512: 2}
    assert change(state, delete=[SHA_512]) is None
    assert not state.users


@pytest.mark.parametrize("seed", range(3))
def test_after_random_changes_and_snapshots_only_the_last_password_is_stored(seed):
    rng = random.Random(seed)
    state = SecurityState()
    change(state, 0, HASHES)
    now_ms = 0
    was_pair = True
    for password in range(1, 200):
        # Only after a single mechanism can a change that comes at once be taken for its second half.
        now_ms += rng.choice([0, PAIRING_MS + 1]) if was_pair else PAIRING_MS + 1
        mechanisms = rng.sample(list(HASHES), rng.choice([1, 2]))
        requests = rng.choice([[mechanisms], [[one] for one in mechanisms]])
        for request, at_ms in zip(requests, count(now_ms, 5000), strict=False):
            before = passwords(state)
            if change(state, password, request, now_ms=at_ms) is not None:
                assert passwords(state) == before
                assert request is requests[0]
                assert before.keys().isdisjoint(request)
                break
            assert set(passwords(state).values()) == {password}
            stored = state.stored()
            state = SecurityState()
            state.restore(stored)
        else:
            assert passwords(state).keys() == set(mechanisms)
        now_ms += 5000
        was_pair = len(passwords(state)) == len(HASHES)
