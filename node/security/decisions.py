"""Validates a request to change users and ACLs, and turns it into a command."""

import hashlib
import re
import shlex
from collections.abc import Container, Iterator
from typing import Final

from quorumlog.common.acls import (
    MQTT_TOPIC,
    NAME_CHARACTERS_MAX,
    OPERATIONS,
    RESOURCE_TYPES,
    USER_CHARACTERS_MAX,
    USER_NAME_HINT,
    WILDCARD,
    acl_from_wire,
    acl_to_wire,
    device_prefix,
    is_name,
    is_user_name,
)
from quorumlog.common.oidc.names import is_sign_on_name, is_token_user
from quorumlog.node.security.grant_changes import decide_grants
from quorumlog.node.security.policy import Policy
from quorumlog.node.security.principals import DISPLAY_NAME_CHARACTERS_MAX
from quorumlog.node.security.rotation import previous_password
from quorumlog.node.security.state import SecurityState, changes_grants
from quorumlog.node.security.token_users import to_record
from quorumlog.node.util.mqtt_filters import SHARE_PREFIX, is_filter
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ChangeSecurity
from quorumlog.proto.scram import HASHES, ITERATIONS, ITERATIONS_MIN, KEEP_PREVIOUS_MS_MAX, are_valid

USERS_MAX: Final = 2000
ACLS_MAX: Final = 10_000
"""With USERS_MAX, what fits into one request of a restore."""
_OTHER_VARIABLES: Final = re.compile(r"\$\{(user|client)\}|\$?\{(user_?name|client_?id)\}|(?<![^/])%[uc](?![^/])")
"""Those of RabbitMQ, EMQX and mosquitto."""


def decide(
    state: SecurityState,
    request: pb.AlterSecurityRequest,
    *,
    certificates: bool = False,
    now_ms: int | None = None,
    vhosts: Container[str] | None = None,
) -> ChangeSecurity | pb.Error:
    """Return the command. Its version is the current one if there is nothing to do, as for a repeated request.

    `certificates`: this node takes client certificates, so a name can log in without being a user.
    `now_ms`: given by the leader. Without it, no previous password is kept and no token is revoked.
    `vhosts`: those that exist; None for a restore, which checks its users before it creates them.
    """
    if (error := next(_errors(state, request), None)) is not None:
        return error
    if isinstance(token_users := to_record(state.token_users, request.token_users), pb.Error):
        return token_users
    if isinstance(grants := decide_grants(state.policy.rabbitmq, request, vhosts), pb.Error):
        return grants
    put_grants, removed_grants = grants
    acls = state.policy.acls
    deleted = set(request.delete_users)
    added = set(map(acl_from_wire, request.add_acls))
    removed = {*map(acl_from_wire, request.remove_acls), *(acl for acl in acls if acl.principal in deleted)}
    put = pb.SecuritySettings(
        enabled=request.enabled if request.HasField("enabled") else state.enabled,
        users=[user for user in (*request.create_users, *request.update_users) if state.users.get(user.name) != user],
        acls=map(acl_to_wire, sorted(added - acls)),
        token_users=token_users,
        seen_users=[one for one in request.seen_users if one.name not in state.seen_users],
        deleted_users=[one for one in request.deleted_users if not state.is_revoked(one.name, one.deleted_ms)],
        grants=put_grants,
    )
    change = ChangeSecurity(
        put=put,
        remove_users=sorted(deleted & {*state.users, *state.token_users, *state.seen_users}),
        remove_acls=map(acl_to_wire, sorted((removed & acls) - added)),
        remove_grants=removed_grants,
    )
    if now_ms is not None:
        previous = (previous_password(state, user, request.keep_previous_ms, now_ms) for user in request.update_users)
        change.previous_passwords.extend(filter(None, previous))
        for name in sorted(filter(is_token_user, deleted)):
            change.put.deleted_users.add(name=name, deleted_ms=max(now_ms, state.deleted_ms.get(name, 0)))
    policy = state.policy_after(change)
    if len(policy.acls) > ACLS_MAX:
        return _invalid(f"a cluster has at most {ACLS_MAX} ACLs", "replace literal names with prefixes")
    users = {user.name: user for user in (*state.users.values(), *put.users) if user.name not in deleted}
    if len(users) > USERS_MAX:
        return _invalid(f"a cluster has at most {USERS_MAX} users", "delete some first")
    # A cluster that is already locked may need several steps to get an administrator again.
    restricts = not state.enabled or _takes_rights(change)
    with_password = {name for name, user in users.items() if user.credentials}
    if put.enabled and restricts and (error := _refuse_lockout(policy, with_password, certificates)):
        return error
    changed = put.users or put.acls or change.remove_users or change.remove_acls or put.enabled != state.enabled
    of_tokens = token_users or put.seen_users or change.put.deleted_users
    change.version = state.version + bool(changed or of_tokens or change.previous_passwords or changes_grants(change))
    return change


def rights_of(state: SecurityState, principal: str) -> bytes:
    """A digest of all that decides whether a principal may change users and ACLs, or its own password."""
    may_alter = state.policy.allows(principal, "alter", "cluster", WILDCARD)
    logins = state.logins.get(principal, b"")
    if (previous := state.previous_passwords.get(principal)) is not None:
        logins += b"%d" % previous.valid_until_ms
    return hashlib.sha256(bytes((state.enabled, may_alter)) + logins).digest()


def for_recovery(state: SecurityState, request: pb.AlterSecurityRequest) -> pb.AlterSecurityRequest:
    """Setting the password of an administrator who had only a certificate creates its user."""
    changed = pb.AlterSecurityRequest()
    changed.CopyFrom(request)
    del changed.update_users[:]
    for user in request.update_users:
        is_new = user.name not in state.users and state.policy.is_administrator(user.name)
        (changed.create_users if is_new else changed.update_users).append(user)
    return changed


def _takes_rights(change: ChangeSecurity) -> bool:
    denies = any(acl.deny for acl in change.put.acls)
    revokes = any(not acl.deny for acl in change.remove_acls)
    clears_password = any(not user.credentials for user in change.put.users)
    tags = change.put.grants.tags or change.remove_grants.tags
    return denies or revokes or clears_password or bool(change.remove_users or tags)


def _refuse_lockout(policy: Policy, users: set[str], certificates: bool) -> pb.Error | None:
    candidates = {acl.principal for acl in policy.acls if acl.resource_type == "cluster"} | policy.rabbitmq.tags.keys()
    administrators = set(filter(policy.is_administrator, candidates))
    fleets = {prefix + WILDCARD for name in administrators if (prefix := device_prefix(name))}
    named = {name for name in administrators - fleets if not is_sign_on_name(name)}
    if (certificates and named) or any(map(policy.is_administrator, users if WILDCARD in named else users & named)):
        return None
    message = "this would leave permissions on without an administrator"
    if name := min(named - {WILDCARD}, default=""):
        return _invalid(
            f"{message} who can log in: there is no user {name!r} with a password, "
            "and this node takes no client certificates",
            f"check the spelling, or first run: quorumlog user create {shlex.quote(name)}",
        )
    if any(map(is_sign_on_name, administrators)):
        message += " who can log in while the identity provider is down"
    return _invalid(
        message, "first give the role to an existing user: quorumlog acl add USER --role admin --any '*' --cluster"
    )


def _errors(state: SecurityState, request: pb.AlterSecurityRequest) -> Iterator[pb.Error]:
    users = [*request.create_users, *request.update_users]
    names = [*(user.name for user in users), *request.delete_users]
    for name in names:
        deletable = is_token_user(name) or name in state.policy.rabbitmq.principals
        if not is_user_name(name) and not (deletable and name in request.delete_users):
            yield _invalid(f"{name[:60]!r} is not a valid user name", USER_NAME_HINT)
    restored = [(one.name, one.display_name, one.last_login_ms) for one in request.seen_users]
    for name, shown, ms in (*restored, *((one.name, "", one.deleted_ms) for one in request.deleted_users)):
        if not (is_token_user(name) and len(shown) <= DISPLAY_NAME_CHARACTERS_MAX and 0 <= ms < 10**14):
            yield _invalid(f"the record of token user {name[:60]!r} is not valid", "import an unchanged export")
    if len(set(names)) < len(names):
        yield _invalid("a user is named more than once", "name each user once")
    tagged = {one.user for one in request.set_grants.tags}  # as in RabbitMQ, these need no password
    for user in users:
        if not are_valid(user.credentials) and (user.credentials or user.name not in tagged):
            hint = f"give one for {' and/or '.join(HASHES)}, with {ITERATIONS_MIN} to {ITERATIONS} iterations"
            yield _invalid(f"the credentials of user {user.name!r} are not valid", hint)
    for user in request.create_users:
        if state.users.get(user.name, user) != user:
            yield make_error(pb.USER_EXISTS, f"user {user.name!r} already exists", name=user.name)
    for user in request.update_users:
        if user.name not in state.users:
            yield make_error(pb.UNKNOWN_USER, f"user {user.name!r} does not exist")
    if request.keep_previous_ms > KEEP_PREVIOUS_MS_MAX:
        yield _invalid("a previous password cannot stay valid for so long", "give at most 365 days")
    yield from filter(None, map(check_acl, (*request.add_acls, *request.remove_acls)))


def check_acl(acl: pb.Acl) -> pb.Error | None:
    """Return what is wrong with an ACL."""
    if not is_name(acl.principal, USER_CHARACTERS_MAX) or acl.principal.startswith("User:"):
        hint = "give a user, a certificate's common name, oidc:NAME, oidc-group:NAME or *; leave out Kafka's 'User:'"
        return _invalid(f"{acl.principal[:60]!r} is not a valid principal", hint)
    if acl.operation not in OPERATIONS:
        return _invalid(f"{acl.operation[:60]!r} is not an operation", f"use {', '.join(OPERATIONS)}")
    if acl.resource_type not in RESOURCE_TYPES:
        return _invalid(f"{acl.resource_type[:60]!r} is not a resource type", f"use {', '.join(RESOURCE_TYPES)}")
    if not is_name(acl.name, NAME_CHARACTERS_MAX):
        hint = f"use 1 to {NAME_CHARACTERS_MAX} printable characters"
        return _invalid(f"{acl.name[:60]!r} is not a valid resource name", hint)
    if acl.resource_type == MQTT_TOPIC and (error := _check_mqtt_acl(acl)) is not None:
        return error
    if WILDCARD in acl.name and (acl.prefixed or acl.name != WILDCARD):
        return _invalid(f"the * in {acl.name[:60]!r} would not be a wildcard", "use a name, a prefix, or * alone")
    if acl.resource_type == "cluster" and acl.name != WILDCARD:
        return _invalid("the cluster resource has no name", "use *")
    return None


def _check_mqtt_acl(acl: pb.Acl) -> pb.Error | None:
    """Also refuses what would be valid but match nothing, because such a deny would seem to protect topics."""
    name = acl.name.encode()
    if acl.prefixed or not is_filter(name):
        hint = "write it like devices/{user}/#, with + only as a whole level and # only as the last"
        return _invalid(f"{acl.name[:60] + WILDCARD * acl.prefixed!r} is not an MQTT filter", hint)
    if name.startswith(SHARE_PREFIX):
        return _invalid("an ACL names topics, not shared subscriptions", "leave out $share/GROUP/")
    if (found := _OTHER_VARIABLES.search(acl.name)) is not None:
        hint = "write {user} for the user's name, or {client} for the client id, which any client can choose"
        return _invalid(f"{found[0]} is not a variable here", hint)
    if acl.operation not in ("read", "write", "all"):
        return _invalid(f"an MQTT topic has no operation {acl.operation}", "use read, write or all")
    return None


def _invalid(message: str, hint: str) -> pb.Error:
    return make_error(pb.INVALID_REQUEST, message, hint=hint)
