"""Users, ACLs, and RabbitMQ's tags and permissions."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from quorumlog.aio.client import Client
from quorumlog.aio.managing import security
from quorumlog.common.acls import Acl
from quorumlog.common.amqp.grants import by_key
from quorumlog.common.oidc.names import is_sign_on_name
from quorumlog.core.refusals import needing
from quorumlog.errors import InvalidRequest, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.operations.action import Guard, Result, check_shown
from quorumlog.tools.operations.unknown_names import acl_remarks
from quorumlog.tools.operations.user_activity import Running, running_as, suspension_warnings


@dataclass(frozen=True, slots=True)
class Rules:
    """How many ACLs and RabbitMQ grants a change concerns."""

    acls: int
    grants: int


@dataclass(frozen=True, slots=True)
class UserDeletion:
    """What `delete_user` has found."""

    existed: bool
    rules: Rules | None = None
    """Those that go with the user. Only a dry run counts them."""
    running: Sequence[Running] = ()
    """What has acted in the user's name until now."""


@dataclass(frozen=True, slots=True)
class AclChange:
    """The ACLs that are added or removed, and whether the cluster has changed."""

    acls: Sequence[Acl]
    changed: bool


@dataclass(frozen=True, slots=True)
class SwitchPreview:
    """What turning permissions on or off would concern."""

    is_enabled: bool
    rules: Rules


@dataclass(frozen=True, slots=True)
class GrantChange:
    """A request, and the settings for which it was made."""

    before: pb.SecuritySettings
    request: pb.AlterSecurityRequest
    changed: bool


async def describe_security(client: Client, guard: Guard) -> Result[pb.SecuritySettings]:
    """The users without their hashes, the ACLs, and RabbitMQ's tags and permissions."""
    return Result(await security.describe_security(client._cluster, guard.timeout))


async def create_user(
    client: Client, guard: Guard, name: str, password: str, *, if_not_exists: bool = False
) -> Result[bool]:
    """Create a user without permissions. The value says whether it is new. It has no dry run."""
    assert not guard.dry_run
    created = await client.users.create(name, password, if_not_exists=if_not_exists, timeout=guard.timeout)
    warnings = []
    with suppress(QuorumlogError):  # creating the first user may have ended this login
        if created and (await client.acls._who_am_i(timeout=guard.timeout)).certificate_required:
            warnings.append(
                f"the nodes require a client certificate, so {name} can use the password alone only in the "
                "console, and over MQTT if mqtt_client_certificates is optional or none. For other clients, issue one "
                "with `quorumlog cert`, or set tls_client_certificates = false on the nodes"
            )
    return Result(created, warnings=warnings)


async def delete_user(client: Client, guard: Guard, name: str, *, if_exists: bool = False) -> Result[UserDeletion]:
    """Delete a user with its ACLs, tags and permissions. The nodes stop what runs as that user."""
    state = await security.describe_security(client._cluster, guard.timeout)
    if if_exists and name not in security.deletable_names(state):
        return Result(UserDeletion(existed=False))
    rules = Rules(**security.deleted_with(state, name))
    found = await running_as(client, name, guard.timeout)
    # Connections and sessions come and go, and must not keep a user from being deleted.
    preview = check_shown(guard, (rules, sorted(one.text for one in found.value if one.kind in ("schedule", "route"))))
    if guard.dry_run:
        return Result(UserDeletion(existed=True, rules=rules, running=found.value), preview, unknown=found.unknown)
    request = pb.AlterSecurityRequest(delete_users=[name])
    response = await security.alter_security(client._cluster, request, guard.timeout)
    shown = {one.text for one in found.value}
    warnings = [one for one in response.warnings if one not in shown]
    return Result(UserDeletion(existed=True, running=found.value), warnings=warnings, unknown=found.unknown)


async def add_acls(client: Client, guard: Guard, acls: Sequence[Acl]) -> Result[AclChange]:
    """Add ACLs of one principal."""
    remarks = await acl_remarks(client, acls, guard.timeout)
    if guard.dry_run:
        denies = security.acl_request(add=[acl for acl in acls if acl.deny])
        stopped = await suspension_warnings(client, denies, guard.timeout) if denies.add_acls else []
        return Result(AclChange(acls, changed=False), warnings=[*stopped, *remarks])
    response = await security.change_acls(client._cluster, guard.timeout, add=acls)
    return Result(AclChange(acls, response.changed), warnings=[*response.warnings, *remarks])


async def remove_acls(client: Client, guard: Guard, acls: Sequence[Acl]) -> Result[AclChange]:
    """Remove ACLs. The value has those of them that were listed."""
    with needing("alter"):
        stored = sorted(set(acls).intersection(await client.acls.list(timeout=guard.timeout)))
    if guard.dry_run:
        stopped = (
            await suspension_warnings(client, security.acl_request(remove=stored), guard.timeout) if stored else []
        )
        return Result(AclChange(stored, changed=False), warnings=stopped)
    # All are named, so that one which was added since the listing goes too.
    response = await security.change_acls(client._cluster, guard.timeout, remove=acls)
    return Result(AclChange(stored, response.changed), warnings=list(response.warnings))


async def switch_permissions(client: Client, guard: Guard, admin: str | None) -> Result[SwitchPreview | None]:
    """Turn permissions on, with `admin` as an administrator, or with None turn them off. Only a dry run has a value."""
    if guard.dry_run:
        state = await security.describe_security(client._cluster, guard.timeout)
        return Result(SwitchPreview(state.enabled, Rules(acls=len(state.acls), grants=len(by_key(state.grants)))))
    if admin is None:
        await client.acls.disable(timeout=guard.timeout)
    else:
        await client.acls.enable(admin, timeout=guard.timeout)
    return Result(None)


async def change_grants(
    client: Client, guard: Guard, user: str, make: Callable[[pb.SecuritySettings], pb.AlterSecurityRequest]
) -> Result[GrantChange]:
    """Change a user's tags or permissions with the request that `make` returns for the present settings."""
    before = await security.describe_security(client._cluster, guard.timeout)
    if user not in security.user_names(before) and not is_sign_on_name(user):
        raise InvalidRequest(f"user {user!r} does not exist", hint="see quorumlog user list", code="UNKNOWN_USER")
    request = make(before)
    if guard.dry_run:
        stopped = await suspension_warnings(client, request, guard.timeout)
        return Result(GrantChange(before, request, changed=False), warnings=stopped)
    response = await security.alter_security(client._cluster, request, guard.timeout)
    notes = [
        f"removed the ACL for {acl.operation} on {acl.resource_type} {acl.name + '*' * acl.prefixed!r}"
        for acl in request.remove_acls
        if acl in before.acls
    ]
    if not before.enabled:
        notes.append("permissions are off, so this has no effect yet: see quorumlog acl enable")
    return Result(GrantChange(before, request, response.changed), warnings=list(response.warnings), notes=notes)
