"""Plans the import of users and their permissions."""

from base64 import b64decode
from collections import defaultdict
from collections.abc import Mapping

from quorumlog.definitions.document import ACLS, CREDENTIALS, Entry
from quorumlog.definitions.patterns import EVERYTHING, translate
from quorumlog.definitions.permissions import (
    ADMINISTRATOR,
    RIGHTS,
    Vhost,
    by_principal,
    names_in,
    to_acls,
    to_patterns,
    to_tags,
)
from quorumlog.definitions.plan import Plan
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import (
    OPERATIONS,
    RESOURCE_TYPES,
    USER_CHARACTERS_MAX,
    USER_NAME_HINT,
    WILDCARD,
    Acl,
    acl_command,
    acl_from_wire,
    acl_to_wire,
    is_name,
    is_user_name,
)
from quorumlog.proto.oidc.formats import PREFIXES
from quorumlog.proto.scram import IMPORTED_HASHES, IMPORTED_SALT_BYTES, are_valid, hash_password, matches


class UserPlanner:
    """Raises DefinitionsInvalid for a broken entry. Of two for the same thing the last counts, as in RabbitMQ."""

    def __init__(self, plan: Plan, present: pb.SecuritySettings, document: Entry, vhosts: Mapping[str, Vhost]) -> None:
        self._plan = plan
        self._document = document
        self._vhosts = vhosts
        self._present_users = {user.name: user for user in present.users}
        self._present_acls = set(map(acl_from_wire, present.acls))
        self._users = {entry.get("name", str): entry for entry in document.entries("users")}
        self._permissions: dict[str, dict[str, Entry]] = defaultdict(dict)
        self._restricted: dict[tuple[str, str], set[tuple[str, str]]] = defaultdict(set)

    def run(self) -> None:
        """Add to the plan."""
        plan = self._plan
        for entry in self._document.entries("permissions"):
            self._permissions[entry.get("user", str)][entry.name("vhost")] = entry
        for entry in self._document.entries("topic_permissions"):
            self._topic_permission(entry)
        accepted = {name for name, entry in self._users.items() if self._user(name, entry)}
        exported = [_acl(entry) for entry in self._document.entries(ACLS)]
        exact = {
            name
            for name, own in by_principal(exported, accepted).items()
            if name in accepted and exported and self._agrees(name, own)
        }
        acls = {acl for acl in exported if acl.deny or acl.principal == WILDCARD or acl.principal in exact}
        for name in sorted(accepted - exact):
            acls |= self._tag_acls(name)
        accepted |= self._present_users.keys() - self._users.keys()
        before = by_principal(self._present_acls, accepted)
        for name, entries in self._permissions.items():
            for entry in () if name in exact else entries.values():
                if name in accepted:
                    acls |= self._permission(name, entry, before[name])
                else:
                    plan.skip(entry, "its user is not imported")
        plan.acls = acls
        plan.security.acls.extend(map(acl_to_wire, sorted(acls - self._present_acls)))
        plan.imported.update(users=len(plan.security.users), acls=len(plan.security.acls))
        plan.existing["acls"] = len(acls & self._present_acls)

    def _user(self, name: str, entry: Entry) -> bool:
        """Return whether the name gets its permissions."""
        plan, credentials = self._plan, credentials_of(entry)
        if name.startswith(PREFIXES) and is_name(name, USER_CHARACTERS_MAX) and not credentials:
            return True  # it logs in through the identity provider
        if not is_user_name(name):
            plan.skip(entry, f"the name is not valid here; {USER_NAME_HINT}")
            return False
        if name == "guest" and credentials and matches(credentials[0], b"guest"):
            plan.skip(entry, "RabbitMQ accepts guest/guest only from localhost, and here it would work from anywhere")
            return False
        if entry.fields.get("limits"):
            plan.skip(entry, "its limits; see quorumlog quota")
        if (current := self._present_users.get(name)) is not None:
            plan.existing["users"] += 1
            if current.credentials[:1] != credentials[:1]:
                plan.skip(entry, "its password: the user exists and keeps its own, but gets the file's permissions")
        elif credentials:
            plan.security.users.add(name=name, credentials=credentials)
        else:
            plan.skip(entry, "it has no password that we can check; its permissions go to a certificate of that name")
        return True

    def _agrees(self, name: str, acls: list[Acl]) -> bool:
        """The exact ACLs of our own export must not undo an edit of the user's tags or permissions."""
        given = {vhost: _patterns(entry) for vhost, entry in self._permissions[name].items()}
        vhosts = {entry.name() for entry in self._document.entries("vhosts")}
        written = {vhost: patterns for vhost in vhosts if (patterns := to_patterns(vhost, acls))}
        restricted = any(user == name for user, _ in self._restricted)
        if given == written and tags_of(self._users[name]) == to_tags(acls) and not restricted:
            return True
        if any(acl.principal == name for acl in acls):
            self._plan.skip(self._users[name], f"what {ACLS} allows it, since its tags or permissions say otherwise")
        return False

    def _tag_acls(self, name: str) -> set[Acl]:
        tags, acls = set(tags_of(entry := self._users[name])) - {"management"}, set()
        if "administrator" in tags:
            tags -= {"administrator", "monitoring", "policymaker"}
            acls = {Acl(name, operation, "cluster") for operation in ADMINISTRATOR}
            if not acls <= self._present_acls:
                self._plan.warnings.append(f"user {name!r} becomes an administrator of the whole cluster")
        for tag in sorted(tags):
            nearest = f"; this also shows users and ACLs: {acl_command('add', [Acl(name, 'describe', 'cluster')])}"
            self._plan.skip(entry, f"the tag {tag!r:.60} has no equal{nearest if tag == 'monitoring' else ''}")
        return acls

    def _topic_permission(self, entry: Entry) -> None:
        owner, exchange = (entry.get("user", str), entry.name("vhost")), entry.name("exchange")
        for right in ("write", "read"):
            pattern = entry.get(right, str)
            if exchange and (EVERYTHING not in translate(pattern)[0] or ".+" in pattern):  # a key can be empty
                self._restricted[owner].add((right, exchange))
                self._plan.skip(
                    entry,
                    f"ACLs cannot limit routing keys to {pattern!r:.200}, so {right} on {exchange!r} is denied",
                )

    def _permission(self, user: str, entry: Entry, before: list[Acl]) -> set[Acl]:
        vhost = entry.name("vhost")
        acls, lacking = to_acls(user, self._vhosts[vhost], _patterns(entry), self._restricted.get((user, vhost), ()))
        for reason in lacking:
            self._plan.skip(entry, reason)
        if any(acl not in acls and names_in(vhost, acl) for acl in before):
            self._plan.warnings.append(f"user {user!r} also keeps its other ACLs in vhost {vhost!r}")
        return acls


def _patterns(entry: Entry) -> dict[str, str]:
    return {right: entry.get(right, str) for right in RIGHTS}


def tags_of(entry: Entry) -> list[str]:
    """The tags of a user."""
    given = entry.fields.get("tags")
    tags = given.split(",") if isinstance(given, str) else entry.get("tags", list, [])  # a string in older releases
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
