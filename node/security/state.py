"""The part of `__cluster` that holds users, ACLs and grants."""

from collections.abc import Callable, Collection, Iterable
from heapq import nsmallest
from typing import Final

from quorumlog.common.acls import acl_from_wire, acl_to_wire
from quorumlog.common.amqp.grants import by_key, to_wire
from quorumlog.common.oidc.names import labelled
from quorumlog.node.security.grants import Grants
from quorumlog.node.security.policy import Policy
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeSecurity, FirstMechanism, PreviousPassword
from quorumlog.proto.scram import IMPORTED_HASHES

SEEN_USERS_MAX: Final = 5000
DELETED_USERS_MAX: Final = 5000


def changes_grants(change: ChangeSecurity) -> bool:
    """Whether it sets or removes any of RabbitMQ's tags or permissions."""
    return change.put.HasField("grants") or change.HasField("remove_grants")


def _note_deletions(deleted_ms: dict[str, int], added: Iterable[pb.DeletedUser]) -> None:
    """Add to the times by name, and forget the oldest beyond the limit."""
    deleted_ms.update((one.name, one.deleted_ms) for one in added)
    by_time = ((ms, name) for name, ms in deleted_ms.items())
    for _, name in nsmallest(len(deleted_ms) - DELETED_USERS_MAX, by_time):
        del deleted_ms[name]


def _listed(deleted_ms: dict[str, int]) -> list[pb.DeletedUser]:
    return [pb.DeletedUser(name=name, deleted_ms=ms) for name, ms in sorted(deleted_ms.items())]


class SecurityState:
    """`version` rises with every change, except those of `record_logins`."""

    def __init__(self) -> None:
        self.version = 0
        self.enabled = False
        self.secret = b""
        self.users: dict[str, pb.User] = {}
        self.logins: dict[str, bytes] = {}
        """By user: a value that changes with the password. An open connection holds the one that it logged in with."""
        self.previous_passwords: dict[str, PreviousPassword] = {}
        self.first_mechanisms: dict[str, FirstMechanism] = {}
        """By user whose last change set only one SCRAM mechanism: who did that, and when."""
        self.token_users: dict[str, pb.TokenUser] = {}
        self.seen_users: dict[str, pb.SeenUser] = {}
        self.deleted_ms: dict[str, int] = {}
        """By token user: when it was last deleted."""
        self.deletions_ms: dict[str, int] = {}
        """By user of any kind: when it was last deleted. That tells its MQTT sessions from a later namesake's."""
        self.disowned_ms: dict[str, int] = {}
        """Like `deletions_ms`, for timers. Those of 0.8 record no deletion, so this has none from that time."""
        self.policy = Policy()
        self.on_change: Callable[[], None] = lambda: None

    def apply(self, change: ChangeSecurity) -> None:
        """Apply a change that was decided on this version."""
        self.version = change.version
        self.enabled = change.put.enabled
        self.secret = self.secret or change.secret
        for name in change.remove_users:
            self.users.pop(name, None)
            self.logins.pop(name, None)
            self.seen_users.pop(name, None)
            self.previous_passwords.pop(name, None)
            self.first_mechanisms.pop(name, None)
        self.previous_passwords.update((one.user, one) for one in change.previous_passwords)
        for user in change.put.users:
            self.users[user.name] = user
            self.first_mechanisms.pop(user.name, None)
            # Adding SCRAM to an imported hash changes no password.
            imported = [one for one in user.credentials if one.mechanism in IMPORTED_HASHES]
            self.logins[user.name] = b"".join(one.stored_key for one in imported or user.credentials)
        self.first_mechanisms.update((one.user, one) for one in change.first_mechanisms)
        recorded = self.token_users
        self.token_users = self._token_users_after(change)
        if change.put.acls or change.remove_acls or changes_grants(change) or recorded != self.token_users:
            self.policy = self.policy_after(change)
        self.record_logins(change.put)
        _note_deletions(self.deleted_ms, change.put.deleted_users)
        _note_deletions(self.deletions_ms, change.deletions)
        _note_deletions(self.disowned_ms, change.disowned)
        self.on_change()

    def record_logins(self, put: pb.SecuritySettings) -> None:
        """Store names and times. They change no permission, so a renewal keeps the cached decisions of all nodes."""
        for user in put.token_users:
            if user.name in self.token_users and self.token_users[user.name].groups == user.groups:
                self.token_users[user.name] = user
        self.seen_users.update((one.name, one) for one in put.seen_users)
        # The owners of routes and schedules keep their names longest.
        ranked = ((name in self.token_users, one.last_login_ms, name) for name, one in self.seen_users.items())
        for _, _, name in nsmallest(len(self.seen_users) - SEEN_USERS_MAX, ranked):
            del self.seen_users[name]

    def with_display_name(self, message: str, user: str) -> str:
        """Return a message that quotes a user, with any display name beside the quote."""
        seen = self.seen_users.get(user)
        return message.replace(repr(user), labelled(repr(user), seen.display_name), 1) if seen else message

    def is_revoked(self, user: str, issued_ms: int) -> bool:
        """Whether a token is from before its user's deletion."""
        return user in self.deleted_ms and issued_ms <= self.deleted_ms[user]

    def on_vhosts_deleted(self, vhosts: Collection[str]) -> None:
        """Remove the permissions in them, so that a new virtual host of the same name starts without any."""
        if vhosts and (gone := [one for key, one in self.policy.rabbitmq.by_key.items() if key.vhost in vhosts]):
            unchanged = pb.SecuritySettings(enabled=self.enabled)
            self.apply(ChangeSecurity(version=self.version + 1, put=unchanged, remove_grants=to_wire(gone)))

    def kept_password(self, user: str, now_ms: int) -> PreviousPassword | None:
        """The user's previous password, while that is still valid."""
        previous = self.previous_passwords.get(user)
        return previous if previous is not None and now_ms < previous.valid_until_ms else None

    def policy_after(self, change: ChangeSecurity) -> Policy:
        """The ACLs and grants as the change would leave them."""
        kept = self.policy.acls.difference(map(acl_from_wire, change.remove_acls))
        groups = {name: user.groups for name, user in self._token_users_after(change).items()}
        grants = self.policy.rabbitmq
        if changes_grants(change):
            removed = by_key(change.remove_grants)
            left = {key: one for key, one in grants.by_key.items() if key not in removed}
            grants = Grants((left | by_key(change.put.grants)).values())
        return Policy(kept.union(map(acl_from_wire, change.put.acls)), groups, grants)

    def after(self, change: ChangeSecurity) -> SecurityState:
        """A copy with the change applied."""
        changed = SecurityState()
        changed.restore(self.stored() or ChangeSecurity())
        changed.apply(change)
        return changed

    def _token_users_after(self, change: ChangeSecurity) -> dict[str, pb.TokenUser]:
        removed = set(change.remove_users)
        kept = {name: user for name, user in self.token_users.items() if name not in removed}
        return kept | {user.name: user for user in change.put.token_users}

    def settings(self) -> pb.SecuritySettings:
        """A sorted copy, with the password hashes."""
        return pb.SecuritySettings(
            enabled=self.enabled,
            users=[self.users[name] for name in sorted(self.users)],
            acls=map(acl_to_wire, sorted(self.policy.acls)),
            token_users=[self.token_users[name] for name in sorted(self.token_users)],
            seen_users=[self.seen_users[name] for name in sorted(self.seen_users)],
            deleted_users=_listed(self.deleted_ms),
            grants=to_wire(self.policy.rabbitmq.by_key.values()),
        )

    def stored(self) -> ChangeSecurity | None:
        """The snapshot. None before the first change."""
        if not (self.version or self.seen_users):
            return None
        previous = [self.previous_passwords[name] for name in sorted(self.previous_passwords)]
        return ChangeSecurity(
            version=self.version,
            put=self.settings(),
            secret=self.secret,
            previous_passwords=previous,
            deletions=_listed(self.deletions_ms),
            disowned=_listed(self.disowned_ms),
            first_mechanisms=[self.first_mechanisms[name] for name in sorted(self.first_mechanisms)],
        )

    def restore(self, stored: ChangeSecurity) -> None:
        """Replace everything with a snapshot."""
        self.users = {}
        self.logins = {}
        self.policy = Policy()
        self.secret = b""
        self.previous_passwords = {}
        self.first_mechanisms = {}
        self.token_users = {}
        self.seen_users = {}
        self.deleted_ms = {}
        self.deletions_ms = {}
        self.disowned_ms = {}
        self.apply(stored)
