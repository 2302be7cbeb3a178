"""Users. The tags of one that was never given any follow from its ACLs on the cluster."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from starlette.responses import Response

from quorumlog.aio.managing.security import alter_security, deletable_names, describe_security, user_names
from quorumlog.common.acls import WILDCARD, acl_from_wire
from quorumlog.common.oidc.names import is_sign_on_name
from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json
from quorumlog.console.errors import invalid
from quorumlog.console.rabbitmq.call import ManagementCall, first, not_found, put
from quorumlog.console.rabbitmq.limits import USER_LIMITS
from quorumlog.errors import NotAuthorized
from quorumlog.node.security.policy import Policy
from quorumlog.node.security.principals import TokenPrincipal
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.scram import IMPORTED_HASHES, PASSWORD_BYTES_MAX, hash_password, matches
from quorumlog.tools.definitions.changes import set_tags
from quorumlog.tools.definitions.document import Entry
from quorumlog.tools.definitions.export import hash_json
from quorumlog.tools.definitions.users import credentials_of, tags_of
from quorumlog.util.threads import in_thread


async def security_state(call: ManagementCall, user: str | None = None) -> pb.SecuritySettings:
    """All users and their rights. Raises HttpError if that user is missing."""
    state = await describe_security(call.account.cluster, TIMEOUT)
    if user is not None and user not in user_names(state):
        raise not_found()
    return state


async def change(call: ManagementCall, request: pb.AlterSecurityRequest) -> bool:
    """Apply a change of users or permissions, and return whether it changed anything."""
    return (await alter_security(call.account.cluster, request, TIMEOUT)).changed


async def who_am_i(call: ManagementCall) -> Json:
    """The caller."""
    me = await call.client.acls._who_am_i(TIMEOUT)
    tags = ["management" if me.enabled else "administrator"]
    if me.HasField("tags"):
        tags = list(me.tags.tags)
    elif me.enabled:
        with suppress(NotAuthorized):
            policy = Policy(await call.client.acls.list(timeout=TIMEOUT))
            tags = _tags_by_acls(policy, TokenPrincipal(call.user, call.account.groups))
    return {"name": call.user, "tags": tags}


async def list_users(call: ManagementCall) -> list[Json]:
    """All users. An administrator also gets the hashes that were given in RabbitMQ's form."""
    state = await security_state(call)
    if any(_has_imported_hash(user.credentials) for user in state.users):
        with suppress(NotAuthorized):
            state = await call.client.acls.export_state(timeout=TIMEOUT)
    credentials = {user.name: user.credentials for user in state.users}
    limits = await USER_LIMITS.by_owner(call)
    return [
        {"name": name, "tags": tags, **hash_json(credentials.get(name, ())), "limits": limits.get(name, {})}
        for name, tags in _tags_by_user(state).items()
    ]


async def get_user(call: ManagementCall, name: str) -> Json:
    """One user."""
    return first(one for one in await list_users(call) if one["name"] == name)


async def put_user(call: ManagementCall, name: str) -> Response:
    """Create a user, or change its password and tags. What the body leaves out stays."""
    state = await call.client.acls.export_state(timeout=TIMEOUT)
    entry = Entry("", dict((await call.body()).given))
    current = next((one for one in state.users if one.name == name), None)
    is_new = name not in user_names(state)
    credentials = await in_thread(partial(_credentials, entry, current.credentials if current else ()))
    user = pb.User(name=name, credentials=credentials)
    request = pb.AlterSecurityRequest()
    creates = current is None and bool(credentials or not is_sign_on_name(name))  # token users have no login here
    updates = current is not None and current != user
    if "tags" in entry.fields:
        request = set_tags(state, pb.UserTags(user=name, tags=tags_of(entry)))
    elif is_new or ((creates or updates) and not credentials):
        stored = next((one for one in state.grants.tags if one.user == name), pb.UserTags(user=name))
        request = set_tags(state, stored)
        request.ClearField("remove_acls")
    if creates or updates:
        (request.create_users if creates else request.update_users).append(user)
    await change(call, request)
    return put(is_new)


def _credentials(entry: Entry, current: Sequence[pb.ScramCredential]) -> Sequence[pb.ScramCredential]:
    """New credentials end the user's logins, so a repeated request keeps the current ones. Slow."""
    if password := entry.get("password", str, "").encode():
        if len(password) > PASSWORD_BYTES_MAX:
            raise invalid(f"a password has at most {PASSWORD_BYTES_MAX} bytes")
        return current if current and matches(current[0], password) else hash_password(password, current)
    given = credentials_of(entry)
    hashed = entry.fields.get("password_hash")
    if given:
        return current if given[:1] == list(current[:1]) else given
    if hashed:
        raise invalid(f"hashing_algorithm must be one of {', '.join(IMPORTED_HASHES)}")
    if hashed is None:
        return current
    if current and not _has_imported_hash(current):  # GET shows such a hash as empty, and scripts send that back
        hint = "leave it out to keep the password; to remove that, delete the user and create it again"
        raise invalid("password_hash is empty, but the user has a password", hint)
    return ()


async def delete_user(call: ManagementCall, name: str) -> None:
    """Delete a user with its tags, permissions and ACLs."""
    if name not in deletable_names(await security_state(call)):
        raise not_found()
    await _delete(call, {name})


async def delete_users(call: ManagementCall) -> None:
    """Delete those of the named users that exist."""
    existing = deletable_names(await security_state(call))
    names = (await call.body()).given.get("users")
    if not (isinstance(names, list) and all(isinstance(one, str) for one in names)):
        raise invalid("users must be a list of names")
    await _delete(call, set(names).intersection(existing))


async def _delete(call: ManagementCall, names: set[str]) -> None:
    await change(call, pb.AlterSecurityRequest(delete_users=sorted(names)))
    if call.user not in names:  # otherwise its login has just ended
        for name in sorted(names.intersection(await USER_LIMITS.by_owner(call))):
            await USER_LIMITS.forget(call, name)


def _has_imported_hash(credentials: Sequence[pb.ScramCredential]) -> bool:
    return any(one.mechanism in IMPORTED_HASHES for one in credentials)


def _tags_by_user(state: pb.SecuritySettings) -> dict[str, list[str]]:
    """Scripts write tags back, so these follow the ACLs even with permissions off."""
    policy = Policy(map(acl_from_wire, state.acls))
    stored = {one.user: list(one.tags) for one in state.grants.tags}
    return {name: stored[name] if name in stored else _tags_by_acls(policy, name) for name in user_names(state)}


def _tags_by_acls(policy: Policy, user: str) -> list[str]:
    if policy.allows(user, "alter", "cluster", WILDCARD):
        return ["administrator"]
    return ["monitoring" if policy.allows(user, "describe", "cluster", WILDCARD) else "management"]
