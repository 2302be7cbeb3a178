"""Permissions and topic permissions."""

from functools import partial

from starlette.responses import Response

from quorumlog.aio.managing.security import user_names
from quorumlog.common.acls import acl_command
from quorumlog.common.amqp.grants import RIGHTS, as_dict, by_key, key_of, to_wire
from quorumlog.console.arguments import Json
from quorumlog.console.errors import HttpError, invalid
from quorumlog.console.rabbitmq.call import GUEST, ManagementCall, deleted, first, not_found, put
from quorumlog.console.rabbitmq.users import change, list_users, security_state
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.definitions.changes import allowing_acls, clear_permission, set_permission
from quorumlog.tools.definitions.permissions import is_within, names_in, permissions_json
from quorumlog.util.threads import in_thread


async def list_permissions(call: ManagementCall, vhost: str | None = None, user: str | None = None) -> list[Json]:
    """List all permissions, or those in a virtual host or of a user."""
    state = await security_state(call, user)
    vhosts = [one for one in (await call.topology(vhost)).vhosts if vhost in (None, one)]
    return [one for one in await in_thread(partial(permissions_json, state, vhosts)) if user in (None, one["user"])]


async def of_user(call: ManagementCall, user: str) -> list[Json]:
    """The permissions of one user."""
    return await list_permissions(call, user=user)


async def users_without(call: ManagementCall) -> list[Json]:
    """The users that have no permissions."""
    permitted = {one["user"] for one in await list_permissions(call)}
    return [one for one in await list_users(call) if one["name"] not in permitted]


async def get_permission(call: ManagementCall, vhost: str, user: str) -> Json:
    """One permission."""
    if await _is_open_to_guest(call, vhost, user):
        return {"user": user, "vhost": vhost, **dict.fromkeys(RIGHTS, ".*")}
    return first(one for one in await list_permissions(call, vhost) if one["user"] == user)


async def put_permission(call: ManagementCall, vhost: str, user: str) -> Response:
    """Create or replace a user's permission in a virtual host."""
    is_built_in_guest = await _is_open_to_guest(call, vhost, user)
    state = await _state(call, vhost, None if is_built_in_guest else user)
    body = await call.body()
    patterns = {right: body.present(right) for right in RIGHTS}
    # Even .* is meant to keep all others out of the virtual host, unless it is for the login that everybody knows.
    if user != GUEST.user or any(one.removeprefix("^").removesuffix("$") != ".*" for one in patterns.values()):
        _require_enforced(state)
    if is_built_in_guest:
        return put(False)
    wanted = pb.VhostPermission(user=user, vhost=vhost, **patterns)
    request = set_permission(state, wanted)
    await change(call, request)
    return put(not request.remove_acls and key_of(wanted) not in by_key(state.grants))


async def delete_permission(call: ManagementCall, vhost: str, user: str) -> None:
    """Delete a user's permission in a virtual host. Deny ACLs stay."""
    state = await _state(call, vhost, user)
    if not any(key.user == user for key in by_key(state.grants)):  # then all its ACLs are shown as its permission
        _refuse_wider_acls(state, vhost, user)
    deleted(await change(call, clear_permission(state, user, vhost)))


async def list_topic_permissions(call: ManagementCall, vhost: str | None = None, user: str | None = None) -> list[Json]:
    """List all topic permissions, or those in a virtual host or of a user."""
    return list(map(as_dict, await _topic_permissions(call, vhost, user)))


async def topic_permissions_of(call: ManagementCall, user: str) -> list[Json]:
    """The topic permissions of one user."""
    return await list_topic_permissions(call, user=user)


async def get_topic_permissions(call: ManagementCall, vhost: str, user: str) -> list[Json]:
    """A user's topic permissions in a virtual host, one for each exchange."""
    if not (found := await list_topic_permissions(call, vhost, user)):
        raise not_found()
    return found


async def put_topic_permission(call: ManagementCall, vhost: str, user: str) -> Response:
    """Create or replace the topic permission for the exchange that the body names."""
    before = await _topic_permissions(call, vhost, user)
    body = await call.body()
    fields = {key: body.present(key) for key in ("exchange", "write", "read")}
    wanted = pb.TopicPermission(user=user, vhost=vhost, **fields)
    _require_enforced(await security_state(call))
    await change(call, pb.AlterSecurityRequest(set_grants=to_wire([wanted])))
    return put(not before)


async def delete_topic_permissions(call: ManagementCall, vhost: str, user: str, exchange: str | None = None) -> None:
    """Delete a user's topic permissions in a virtual host, or only the one for an exchange."""
    found = [one for one in await _topic_permissions(call, vhost, user) if exchange in (None, one.exchange)]
    deleted(await change(call, pb.AlterSecurityRequest(remove_grants=to_wire(found))))


async def _is_open_to_guest(call: ManagementCall, vhost: str, user: str) -> bool:
    """With permissions off, the built-in guest has all rights. None is stored: it would outlast turning them on."""
    if user != GUEST.user:
        return False
    state = await _state(call, vhost, None)
    return not state.enabled and user not in user_names(state)


async def _topic_permissions(call: ManagementCall, vhost: str | None, user: str | None) -> list[pb.TopicPermission]:
    stored = (await _state(call, vhost, user)).grants.topic_permissions
    return [one for one in stored if vhost in (None, one.vhost) and user in (None, one.user)]


async def _state(call: ManagementCall, vhost: str | None, user: str | None) -> pb.SecuritySettings:
    """The security state. Raises HttpError for a missing user or vhost: as on RabbitMQ, 400 for PUT and otherwise
    404.
    """
    try:
        state = await security_state(call, user)
        if vhost is not None:
            await call.topology(vhost)
    except HttpError:
        if call.request.method == "PUT":
            raise invalid(
                "vhost_or_user_not_found", f"first create vhost {vhost!r:.260} and user {user!r:.260}"
            ) from None
        raise
    return state


def _require_enforced(state: pb.SecuritySettings) -> None:
    """RabbitMQ's tools take a success for a permission in force, and show no remark that comes with it."""
    if not state.enabled:
        raise invalid(
            "permissions are off, so this one would restrict nobody; it was not stored",
            "run quorumlog acl enable --admin admin, and log in as that user; or, for a cluster that everyone may use, "
            "set no permissions",
        )


def _refuse_wider_acls(state: pb.SecuritySettings, vhost: str, user: str) -> None:
    for acl in allowing_acls(state, user):
        if names_in(vhost, acl) and not is_within(vhost, acl):
            command = acl_command("remove", [acl])
            raise invalid(f"an ACL of this user reaches beyond the virtual host; first run: {command}")
