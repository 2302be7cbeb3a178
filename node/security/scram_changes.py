"""Decides what is left of a user's credentials when Kafka's tools set or delete single SCRAM mechanisms.

A user has one password, but a hash does not show whether two mechanisms were given the same one. So setting a
mechanism ends the credential of the other. Kafka itself takes only one mechanism in a request, so tools set both with
two requests: a second one that the same administrator sends within `PAIRING_MS` adds to the first.
"""

from typing import Final, NamedTuple

from quorumlog.node.security.state import SecurityState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ChangeScram, FirstMechanism
from quorumlog.proto.scram import HASHES

PAIRING_MS: Final = 60_000


class ScramPlan(NamedTuple):
    """A `ChangeScram` as a change of the whole user."""

    request: pb.AlterSecurityRequest
    first_mechanism: FirstMechanism | None = None
    """Set if the request gives a password to only one mechanism, so that the other may follow."""


def plan_change(state: SecurityState, change: ChangeScram, principal: str, now_ms: int) -> ScramPlan | pb.Error:
    """`principal` has sent the change. Deleting a user's last credential deletes the user."""
    name = change.user
    before = [one for one in state.users.get(name, pb.User()).credentials if one.mechanism in HASHES]
    if (error := _refuse_deletions(state, change, before)) is not None:
        return error
    left = [one for one in before if one.mechanism not in change.delete]
    given = list({one.mechanism: one for one in change.set}.values())
    if all(one in left for one in given):  # tools that reconcile repeat what is stored
        return ScramPlan(pb.AlterSecurityRequest() if left == before else _replacing(state, name, left))
    if len(given) == len(HASHES):
        return ScramPlan(_replacing(state, name, given))
    (new,) = given
    if left and all(one.mechanism != new.mechanism for one in left):
        if not _follows_first(state, name, principal, now_ms):
            return _cannot_tell(name, new.mechanism, left[0].mechanism)
        # A plain password is checked against the first credential, which must be the newest.
        return ScramPlan(_replacing(state, name, [new, *left]))
    first = FirstMechanism(user=name, principal=principal, set_ms=now_ms)
    return ScramPlan(_replacing(state, name, [new]), first)


def _refuse_deletions(state: SecurityState, change: ChangeScram, before: list[pb.ScramCredential]) -> pb.Error | None:
    """A tool that has just set one mechanism expects the other to be there still, so it may delete that."""
    previous = state.previous_passwords.get(change.user)
    known = {one.mechanism for one in (*before, *(previous.credentials if previous else ()))}
    if missing := [one for one in change.delete if one not in known]:
        return make_error(pb.UNKNOWN_USER, f"user {change.user!r} has no {missing[0]} credential")
    return None


def _follows_first(state: SecurityState, name: str, principal: str, now_ms: int) -> bool:
    first = state.first_mechanisms.get(name)
    return first is not None and first.principal == principal and abs(now_ms - first.set_ms) <= PAIRING_MS


def _replacing(state: SecurityState, name: str, credentials: list[pb.ScramCredential]) -> pb.AlterSecurityRequest:
    """Any change also ends a hash that was imported from RabbitMQ."""
    if not credentials:
        return pb.AlterSecurityRequest(delete_users=[name])
    users = [pb.User(name=name, credentials=credentials)]
    if name in state.users:
        return pb.AlterSecurityRequest(update_users=users)
    return pb.AlterSecurityRequest(create_users=users)


def _cannot_tell(name: str, new: str, stored: str) -> pb.Error:
    """Keeping the stored credential might keep an old password, and ending it would shut out all the user's clients."""
    message = f"user {name!r} has only a {stored} credential, and the node cannot tell whether {new} has its password"
    hint = f"set both in one request; or, from feature level 15, set {stored} again and then {new} within a minute"
    return make_error(pb.INVALID_REQUEST, message, hint=hint)
