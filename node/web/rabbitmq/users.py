"""Users. Their tags follow from their ACLs on the cluster."""

from contextlib import suppress
from functools import partial

from starlette.responses import Response

from quorumlog.definitions.document import Entry
from quorumlog.definitions.permissions import ADMINISTRATOR
from quorumlog.definitions.users import credentials_of, tags_of
from quorumlog.errors import NotAuthorized
from quorumlog.node.security.policy import Policy
from quorumlog.node.security.principals import TokenPrincipal
from quorumlog.node.web.accounts import TIMEOUT
from quorumlog.node.web.arguments import Json
from quorumlog.node.web.errors import invalid
from quorumlog.node.web.rabbitmq.call import Call, first, put
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import WILDCARD, Acl
from quorumlog.proto.scram import matches
from quorumlog.util.threads import in_thread


async def who_am_i(call: Call) -> Json:
    """The caller."""
    tags = ["management"]
    with suppress(NotAuthorized):
        tags = _tags(await _policy(call), TokenPrincipal(call.user, call.account.groups))
    return {"name": call.user, "tags": tags}


async def list_users(call: Call) -> list[Json]:
    """All users, without their hashes. Scripts write tags back, so these follow the ACLs even with permissions off."""
    names, policy = await call.client.users.list(timeout=TIMEOUT), Policy(await call.client.acls.list(timeout=TIMEOUT))
    return [{"name": name, "tags": _tags(policy, name), "password_hash": "", "limits": {}} for name in names]


async def get_user(call: Call, name: str) -> Json:
    """One user."""
    return first(one for one in await list_users(call) if one["name"] == name)


async def put_user(call: Call, name: str) -> Response:
    """Create a user, or change its password and whether it is an administrator."""
    acls = call.client.acls
    current = next((one for one in (await acls.export_state(timeout=TIMEOUT)).users if one.name == name), None)
    entry = Entry("", dict((await call.body()).given))
    tags, password = set(tags_of(entry)), entry.get("password", str, "")
    credentials = await in_thread(partial(credentials_of, entry))
    if "administrator" not in tags and (others := tags & {"monitoring", "policymaker", "impersonator"}):
        raise invalid(f"the tag {min(others)} has no equal here; leave it out, and use quorumlog acl add")
    if current is None:
        if not credentials:
            raise invalid("a new user needs a password or a password_hash")
        await acls.import_state(
            pb.SecuritySettings(users=[pb.User(name=name, credentials=credentials)]), timeout=TIMEOUT
        )
    elif not password and "password_hash" in entry.fields and credentials[:1] != current.credentials[:1]:
        raise invalid("an existing user takes a password, but no password_hash")
    if "administrator" in tags:
        await acls.add([Acl(name, operation, "cluster") for operation in ADMINISTRATOR], timeout=TIMEOUT)
    elif "tags" in entry.fields and Policy(await acls.list(timeout=TIMEOUT)).is_administrator(name):
        await acls.remove([Acl(name, operation, "cluster") for operation in ("all", *ADMINISTRATOR)], timeout=TIMEOUT)
    # Setting a password ends the user's logins, so a repeated request must not.
    if (
        current is not None
        and password
        and not await in_thread(partial(matches, current.credentials[0], password.encode()))
    ):
        await call.client.users.set_password(name, password, timeout=TIMEOUT)
    return put(current is None)


async def delete_user(call: Call, name: str) -> None:
    """Delete a user with its ACLs."""
    await get_user(call, name)
    await call.client.users.delete(name, timeout=TIMEOUT)


async def _policy(call: Call) -> Policy | None:
    acls = call.client.acls
    return Policy(await acls.list(timeout=TIMEOUT)) if await acls.enabled(timeout=TIMEOUT) else None


def _tags(policy: Policy | None, user: str) -> list[str]:
    if policy is None or policy.allows(user, "alter", "cluster", WILDCARD):
        return ["administrator"]
    return ["monitoring" if policy.allows(user, "describe", "cluster", WILDCARD) else "management"]
