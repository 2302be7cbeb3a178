"""Plans the import of users and their permissions."""

from base64 import b64decode
from collections import defaultdict

from quorumlog.common.acls import (
    OPERATIONS,
    RESOURCE_TYPES,
    USER_CHARACTERS_MAX,
    USER_NAME_HINT,
    WILDCARD,
    Acl,
    acl_from_wire,
    acl_to_wire,
    is_name,
    is_user_name,
)
from quorumlog.common.amqp.grants import Grant, GrantKey, as_dict, by_key, key_of, to_wire
from quorumlog.common.amqp.patterns import PERMISSION_CHARACTERS_MAX, is_malformed, unsupported_syntax
from quorumlog.common.oidc.names import is_sign_on_name
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.scram import IMPORTED_HASHES, IMPORTED_SALT_BYTES, are_valid, hash_password, matches
from quorumlog.tools.definitions.document import ACLS, AS_WRITTEN, CREDENTIALS, Entry
from quorumlog.tools.definitions.limits import plan_limits
from quorumlog.tools.definitions.permissions import (
    RIGHTS,
    by_principal,
    names_in,
    shown_patterns,
    to_tags,
)
from quorumlog.tools.definitions.plan import Plan


class UserPlanner:
    """Raises DefinitionsInvalid for a broken entry. Of two for the same thing the last counts, as in RabbitMQ."""

    def __init__(self, plan: Plan, present: pb.SecuritySettings, document: Entry) -> None:
        self._plan = plan
        self._document = document
        self._present_users = {user.name: user for user in present.users}
        self._present_acls = set(map(acl_from_wire, present.acls))
        self._users = {entry.get("name", str): entry for entry in document.entries("users")}
        self._permissions: dict[str, dict[str, Entry]] = defaultdict(dict)
        self._present_grants = by_key(present.grants)
        self._grants: dict[GrantKey, tuple[Entry, Grant]] = {}

    def run(self) -> None:
        """Add to the plan."""
        plan = self._plan
        for entry in self._document.entries("permissions"):
            self._permissions[entry.get("user", str)][entry.name("vhost")] = entry
        accepted = {name for name, entry in self._users.items() if self._user(name, entry)}
        exported = [_acl(entry) for entry in self._document.entries(ACLS)]
        exact = {
            name
            for name, own in by_principal(exported, accepted).items()
            if name in accepted and ACLS in self._document.fields and self._agrees(name, own)
        }
        plan.acls = {acl for acl in exported if acl.deny or acl.principal == WILDCARD or acl.principal in exact}
        self._find_grants(accepted, exact)
        self._store_grants()
        self._warn()
        plan.security.acls.extend(map(acl_to_wire, sorted(plan.acls - self._present_acls)))
        plan.imported.update(users=len(plan.security.users), acls=len(plan.security.acls))
        plan.existing["acls"] = len(plan.acls & self._present_acls)

    def _find_grants(self, accepted: set[str], exact: set[str]) -> None:
        """Users in `exact` get their exported ACLs, so the tags and permissions that only depict those are left out."""
        found: list[tuple[Entry, Grant]] = [
            (self._users[name], pb.UserTags(user=name, tags=tags_of(self._users[name])))
            for name in sorted(accepted)
            if name not in exact or self._as_written(name)[0]
        ]
        for name, entries in self._permissions.items():
            for vhost, entry in entries.items():
                if name not in exact or vhost in self._as_written(name)[1]:
                    found.append((entry, pb.VhostPermission(user=name, vhost=vhost, **_patterns(entry))))
        for entry in self._document.entries("topic_permissions"):
            fields = {key: entry.get(key, str) for key in ("user", "write", "read")}
            found.append(
                (entry, pb.TopicPermission(vhost=entry.name("vhost"), exchange=entry.name("exchange"), **fields))
            )
        present = self._present_users.keys() | {key.user for key in self._present_grants}
        known = accepted | (present - self._users.keys())
        for entry, grant in found:
            if grant.user in known:
                self._grants[key_of(grant)] = entry, grant
            else:
                self._plan.skip(entry, "its user is not imported")

    def _as_written(self, name: str) -> tuple[bool, list[str]]:
        written = self._users[name].child(AS_WRITTEN)
        return written.get("tags", bool, False), written.get("vhosts", list, [])

    def _store_grants(self) -> None:
        plan, changed = self._plan, []
        with_login = self._present_users.keys() | {user.name for user in plan.security.users}
        for key, (entry, grant) in self._grants.items():
            for right in RIGHTS:
                if fault := _pattern_fault(pattern := getattr(grant, right, "")):
                    plan.leave_out(entry, f"{right} {pattern!r:.200} grants nothing: {fault}")
                    setattr(grant, right, "")
            if self._present_grants.get(key) == grant:
                plan.existing[key.kind] += 1
                continue
            plan.imported[key.kind] += 1
            changed.append(grant)
            if (old := self._present_grants.get(key)) is not None:
                plan.warnings.append(_replacement(key, old, grant))
            if key.kind == "tags" and key.user not in with_login and is_user_name(key.user):
                plan.security.users.add(name=key.user)
        plan.security.MergeFrom(pb.SecuritySettings(grants=to_wire(changed)))

    def _warn(self) -> None:
        plan, before = self._plan, by_principal(self._present_acls, {key.user for key in self._grants})
        for key, (_, grant) in self._grants.items():
            if self._present_grants.get(key) == grant:
                continue
            user, acls = key.user, before[key.user]
            if isinstance(grant, pb.UserTags):
                tagged, by_acls = "administrator" in grant.tags, "administrator" in to_tags(acls)
                if tagged and not by_acls:
                    plan.warnings.append(f"user {user!r} becomes an administrator of the whole cluster")
                elif by_acls and not tagged:
                    plan.warnings.append(f"user {user!r} stays an administrator through its ACLs")
            elif key.kind == "permissions" and any(one not in plan.acls and names_in(key.vhost, one) for one in acls):
                plan.warnings.append(f"user {user!r} also keeps its other ACLs in vhost {key.vhost!r}")

    def _user(self, name: str, entry: Entry) -> bool:
        """Return whether the name gets its permissions."""
        plan, credentials = self._plan, credentials_of(entry)
        if is_sign_on_name(name) and is_name(name, USER_CHARACTERS_MAX) and not credentials:
            plan_limits(plan, entry, ("user", name), entry.fields.get("limits"))
            return True  # it logs in through the identity provider
        if not is_user_name(name):
            plan.skip(entry, f"the name is not valid here; {USER_NAME_HINT}")
            return False
        if name == "guest" and credentials and matches(credentials[0], b"guest"):
            plan.skip(entry, "RabbitMQ accepts guest/guest only from localhost, and here it would work from anywhere")
            return False
        plan_limits(plan, entry, ("user", name), entry.fields.get("limits"))
        if (current := self._present_users.get(name)) is not None:
            plan.existing["users"] += 1
            if current.credentials[:1] != credentials[:1]:
                plan.leave_out(
                    entry, "its password: the user exists and keeps its own, but gets the file's permissions"
                )
        elif credentials:
            plan.security.users.add(name=name, credentials=credentials)
        elif entry.fields.get("password_hash"):
            plan.leave_out(
                entry, "it has no password that we can check; its permissions go to a certificate of that name"
            )
        return True

    def _agrees(self, name: str, acls: list[Acl]) -> bool:
        """The exact ACLs of our own export must not undo an edit of the user's tags or permissions."""
        user, (has_tags, stored) = self._users[name], self._as_written(name)
        given = {vhost: _patterns(entry) for vhost, entry in self._permissions[name].items() if vhost not in stored}
        depicted = {
            vhost: patterns
            for vhost in (entry.name() for entry in self._document.entries("vhosts"))
            if vhost not in stored and (patterns := shown_patterns(vhost, acls, has_grants=AS_WRITTEN in user.fields))
        }
        if given == depicted and (has_tags or tags_of(user) == to_tags(acls)):
            return True
        if any(acl.principal == name for acl in acls):
            self._plan.leave_out(
                self._users[name], f"what {ACLS} allows it, since its tags or permissions say otherwise"
            )
        return False


def _pattern_fault(pattern: str) -> str:
    if len(pattern) > PERMISSION_CHARACTERS_MAX:
        return f"it has more than {PERMISSION_CHARACTERS_MAX} characters"
    return "it is not a regular expression" if is_malformed(pattern) else unsupported_syntax(pattern)


def _patterns(entry: Entry) -> dict[str, str]:
    return {right: entry.get(right, str) for right in RIGHTS}


def tags_of(entry: Entry) -> list[str]:
    """The tags of a user."""
    given = entry.fields.get("tags")
    tags = (
        given.split(",") if isinstance(given, str) else entry.get("tags", list, [])
    )  # a string in older releases of RabbitMQ
    return [name for tag in tags if (name := str(tag).strip())]


def credentials_of(entry: Entry) -> list[pb.ScramCredential]:
    """Empty if the user has no password that we can check. Slow: keep it off the event loop."""
    if password := entry.get("password", str, ""):
        return hash_password(password.encode())
    own = list(map(_credential, entry.entries(CREDENTIALS)))
    if own and not are_valid(own):
        raise entry.invalid(CREDENTIALS, "they are damaged")
    if not (data := _base64(entry, "password_hash")):
        return own if own and own[0].mechanism not in IMPORTED_HASHES else []
    algorithm = entry.get("hashing_algorithm", str, "")
    if algorithm and algorithm not in IMPORTED_HASHES:
        return []
    for mechanism in [algorithm] if algorithm else IMPORTED_HASHES:  # the length tells them apart
        salt, digest = data[:IMPORTED_SALT_BYTES], data[IMPORTED_SALT_BYTES:]
        if are_valid(found := [pb.ScramCredential(mechanism=mechanism, salt=salt, stored_key=digest)]):
            return own if own[:1] == found else found
    raise entry.invalid("password_hash", f"it has the wrong length for {algorithm or 'a hash of RabbitMQ'}")


def _credential(entry: Entry) -> pb.ScramCredential:
    if not 0 <= (iterations := entry.get("iterations", int, 0)) < 2**32:
        raise entry.invalid("iterations", "it is out of range")
    return pb.ScramCredential(
        mechanism=entry.get("mechanism", str),
        iterations=iterations,
        salt=_base64(entry, "salt"),
        stored_key=_base64(entry, "stored_key"),
        server_key=_base64(entry, "server_key"),
    )


def _base64(entry: Entry, key: str) -> bytes:
    text = "".join(entry.get(key, str, "").split())
    try:
        return b64decode(text, validate=True)
    except ValueError:
        raise entry.invalid(key, "it is not base64") from None


def _acl(entry: Entry) -> Acl:
    principal, operation, kind, name = (entry.get(key, str) for key in Acl._fields[:4])
    acl = Acl(principal, operation, kind, name, entry.get("prefixed", bool, False), entry.get("deny", bool, False))
    plain = is_name(name) and WILDCARD not in name and kind != "cluster"
    checks = (
        is_name(principal),
        operation in OPERATIONS,
        kind in RESOURCE_TYPES,
        plain or (name == WILDCARD and not acl.prefixed),
    )
    for key, valid in zip(Acl._fields, checks, strict=False):
        if not valid:
            raise entry.invalid(key, "an ACL cannot have this value")
    return acl


def _replacement(key: GrantKey, old: Grant, new: Grant) -> str:
    before = as_dict(old)
    changes = (
        f"{name} from {before[name]!r} to {value!r}" for name, value in as_dict(new).items() if value != before[name]
    )
    place = f" in vhost {key.vhost!r}" if key.vhost else ""
    return f"the {key.kind.replace('_', ' ')} of user {key.user!r}{place} are replaced: {', '.join(changes)}"
