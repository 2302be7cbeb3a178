"""Manages users and ACLs."""

import builtins
import logging
from collections.abc import Iterable, Sequence
from functools import partial
from typing import NamedTuple

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.credentials import encode_password
from quorumlog.aio.rpc.channels import Connection
from quorumlog.aio.schedules import Schedules
from quorumlog.common.acls import Acl, acl_from_wire, acl_to_wire
from quorumlog.common.amqp.grants import by_key
from quorumlog.common.oidc.names import suggestion
from quorumlog.core.arguments import require_text
from quorumlog.core.versions import is_before_0_9
from quorumlog.errors import Fatal, InvalidRequest, QuorumlogError, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.scram import KEEP_PREVIOUS_MS_MAX, hash_password
from quorumlog.util import durations
from quorumlog.util.durations import Duration, Timeout, limit
from quorumlog.util.threads import in_thread

_log = logging.getLogger("quorumlog")
_SCHEDULES_SECONDS = 3.0


class Step(NamedTuple):
    """An operation as the audit log names it, and the name of its resource. An empty name stands for any."""

    operation: str
    name: str


def who_am_i_request(steps: Iterable[Step]) -> pb.WhoAmIRequest:
    """The request that also asks which of these steps the caller may not take."""
    return pb.WhoAmIRequest(questions=[pb.PermissionQuestion(**one._asdict()) for one in dict.fromkeys(steps)])


def refused_in(response: pb.WhoAmIResponse) -> set[Step]:
    """The answer to `who_am_i_request`."""
    return {Step(one.operation, one.name) for one in response.refused}


async def refused_steps(cluster: Cluster, steps: Iterable[Step], timeout: Timeout) -> set[Step]:
    """Those that the caller may not take. Trying them instead would put refusals into the audit log."""
    request = who_am_i_request(steps)

    async def call(connection: Connection, seconds: float) -> pb.WhoAmIResponse:
        return await connection.security.WhoAmI(request, timeout=seconds)

    return refused_in(await cluster.ask_anyone(call, limit("timeout", timeout)))


async def change_acls(
    cluster: Cluster, timeout: Timeout, *, add: Iterable[Acl] = (), remove: Iterable[Acl] = ()
) -> pb.AlterSecurityResponse:
    """Add and remove ACLs. Returns the response, so that the CLI and the console can show its warnings."""
    return await alter_security(cluster, acl_request(add=add, remove=remove), timeout)


def acl_request(*, add: Iterable[Acl] = (), remove: Iterable[Acl] = ()) -> pb.AlterSecurityRequest:
    """Return the request of `change_acls`."""
    return pb.AlterSecurityRequest(add_acls=_to_wire(add), remove_acls=_to_wire(remove))


async def alter_security(
    cluster: Cluster, request: pb.AlterSecurityRequest, timeout: Timeout
) -> pb.AlterSecurityResponse:
    """Make several changes at once, all or none."""

    async def call(connection: Connection, seconds: float) -> pb.AlterSecurityResponse:
        return await connection.security.AlterSecurity(request, timeout=seconds)

    return await cluster.ask_anyone(call, limit("timeout", timeout))


async def describe_security(cluster: Cluster, timeout: Timeout) -> pb.SecuritySettings:
    """The users without their hashes, the ACLs, and RabbitMQ's tags and permissions."""
    return await _Calls(cluster)._describe(timeout)


def user_names(state: pb.SecuritySettings) -> list[str]:
    """The sorted user names, including token users and groups that have something stored other than ACLs."""
    granted = {key.user for key in by_key(state.grants)}
    return sorted(granted | {user.name for user in state.users} | {user.name for user in state.token_users})


def deletable_names(state: pb.SecuritySettings) -> set[str]:
    """All users, including those who have only logged in with a token."""
    return {*user_names(state), *(one.name for one in state.seen_users)}


def deleted_with(state: pb.SecuritySettings, name: str) -> dict[str, int]:
    """Count the `acls` and RabbitMQ `grants` that go with a user. Raises UNKNOWN_USER."""
    _require_deletable(state, name)
    return {
        "acls": sum(one.principal == name for one in state.acls),
        "grants": sum(key.user == name for key in by_key(state.grants)),
    }


def _require_deletable(state: pb.SecuritySettings, name: str) -> None:
    if name not in deletable_names(state):
        hint = suggestion(str(name), state.seen_users) or None
        raise from_wire(make_error(pb.UNKNOWN_USER, f"user {name!r} does not exist", hint=hint))


async def routes_of(cluster: Cluster, user: str, timeout: Timeout) -> Sequence[pb.UserRoute]:
    """The routes that a user has set up, and what its deletion would do to each."""

    async def call(connection: Connection, seconds: float) -> pb.DescribeSecurityResponse:
        if is_before_0_9(connection.version):  # until 0.10
            message = "a node of 0.8 does not list them, and lets a deleted user's routes and schedules go on"
            raise Fatal(message, hint="upgrade the nodes, or delete those yourself", code="UNSUPPORTED_VERSION")
        return await connection.security.DescribeSecurity(pb.DescribeSecurityRequest(routes_of=user), timeout=seconds)

    return (await cluster.ask_anyone(call, limit("timeout", timeout))).routes


async def stopped_by(cluster: Cluster, planned: pb.PlannedChange, timeout: Timeout) -> Sequence[pb.UserRoute] | None:
    """The routes and schedules that a change of permissions would suspend. None if the node cannot tell."""

    async def call(connection: Connection, seconds: float) -> pb.DescribeSecurityResponse:
        is_old = is_before_0_9(connection.version)  # until 0.10: it refuses the field, and without it sends `state`
        request = pb.DescribeSecurityRequest(stopped_by=None if is_old else planned)
        return await connection.security.DescribeSecurity(request, timeout=seconds)

    response = await cluster.ask_anyone(call, limit("timeout", timeout))
    return None if response.HasField("state") else response.routes  # until 0.10


async def _schedule_warnings(cluster: Cluster, owner: str) -> list[str]:
    """No node knows all schedules. A partition that is down must not prevent the deletion of their owner."""
    try:
        schedules = await Schedules(cluster).list(timeout=_SCHEDULES_SECONDS)
    except QuorumlogError:
        return [f"any schedules of {owner!r} stop: see quorumlog schedule list"]
    return [f"schedule {one.name!r} of topic {one.topic!r} stops" for one in schedules if one.owner == owner]


class _Calls:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def _describe(
        self, timeout: Timeout, *, with_credentials: bool = False, salts_of: str = ""
    ) -> pb.SecuritySettings:
        async def call(connection: Connection, seconds: float) -> pb.DescribeSecurityResponse:
            request = pb.DescribeSecurityRequest(with_credentials=with_credentials, salts_of=salts_of)
            return await connection.security.DescribeSecurity(request, timeout=seconds)

        return (await self._cluster.ask_anyone(call, limit("timeout", timeout))).state

    async def _alter(self, request: pb.AlterSecurityRequest, timeout: Timeout) -> bool:
        response = await alter_security(self._cluster, request, timeout)
        for warning in response.warnings:
            _log.warning("%s", warning)
        return response.changed


class Users(_Calls):
    """The users of all protocols; `client.users`. New passwords are hashed here, and never sent."""

    async def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> builtins.list[str]:
        """Return the sorted names, with those of the token users that have a route, schedule, tag or pattern."""
        return user_names(await self._describe(timeout))

    async def create(
        self, name: str, password: str, *, if_not_exists: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> bool:
        """Create a user. With `if_not_exists`, an existing one keeps its password, and the result is False."""
        try:
            await self._alter(pb.AlterSecurityRequest(create_users=[await _user(name, password)]), timeout)
        except InvalidRequest as error:
            if if_not_exists and error.code == "USER_EXISTS":
                return False
            raise
        return True

    async def set_password(
        self, name: str, password: str, *, keep_previous: Duration = 0, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> None:
        """Change a password, which ends the logins with the old one. Users may change their own.

        Args:
            keep_previous: how long the old password and its logins stay valid, up to 365 days. To change that time
                while it runs, set the new password again.
        """
        if (keep_ms := durations.seconds("keep_previous", keep_previous) * 1000) > KEEP_PREVIOUS_MS_MAX:
            raise InvalidRequest(f"keep_previous={keep_previous!r} is too long", hint="give at most 365 days")
        deadline = Deadline(limit("timeout", timeout))
        user = await _user(name, password, await self._salts(name, deadline.left()))
        await self._alter(
            pb.AlterSecurityRequest(update_users=[user], keep_previous_ms=round(keep_ms)), deadline.left()
        )

    async def _salts(self, name: str, timeout: Timeout) -> Sequence[pb.ScramCredential]:
        """Fetch a user's salts. SCRAM can accept the old password too only if the new one has the same salt."""
        require_text("name", name, "pass the user name as a str")
        found = await self._describe(timeout, salts_of=name)
        return [one for user in found.users if user.name == name for one in user.credentials]

    async def delete(self, name: str, *, if_exists: bool = False, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Delete a user and its ACLs, and end its logins, schedules and routes. A missing user needs `if_exists`.

        Logs a warning for each schedule and route of the user, and for the denies that this lifts.
        """
        state = await self._describe(timeout)
        if if_exists and name not in deletable_names(state):
            return
        _require_deletable(state, name)
        warnings = await _schedule_warnings(self._cluster, name)
        await self._alter(pb.AlterSecurityRequest(delete_users=[name]), timeout)
        for warning in warnings:
            _log.warning("%s", warning)


class Acls(_Calls):
    """Permissions; `client.acls`. They apply once they are enabled."""

    async def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> builtins.list[Acl]:
        """Return all ACLs, sorted."""
        return [acl_from_wire(acl) for acl in (await self._describe(timeout)).acls]

    async def add(self, acls: Acl | Iterable[Acl], *, timeout: Timeout = DEFAULT_TIMEOUT) -> bool:
        """Add ACLs, such as those of `Acl.for_role`. Returns whether any was new."""
        return await self._alter(pb.AlterSecurityRequest(add_acls=_to_wire(acls)), timeout)

    async def remove(self, acls: Acl | Iterable[Acl], *, timeout: Timeout = DEFAULT_TIMEOUT) -> bool:
        """Remove exactly these ACLs. Returns whether any existed. Logs a warning for access that is left."""
        return await self._alter(pb.AlterSecurityRequest(remove_acls=_to_wire(acls)), timeout)

    async def enable(self, admin: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Give `admin`, a user or a certificate's name, the admin role, and deny whatever no ACL allows."""
        request = pb.AlterSecurityRequest(add_acls=_to_wire(Acl.for_role(admin, "admin", name="*")), enabled=True)
        await self._alter(request, timeout)

    async def disable(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Let every client do everything. Users and ACLs are kept."""
        await self._alter(pb.AlterSecurityRequest(enabled=False), timeout)

    async def enabled(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> bool:
        """Return whether permissions are on."""
        return (await self._who_am_i(timeout)).enabled

    async def whoami(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> str | None:
        """Return the principal of this client; None if it is anonymous."""
        return (await self._who_am_i(timeout)).principal or None

    async def _who_am_i(self, timeout: Timeout) -> pb.WhoAmIResponse:
        async def call(connection: Connection, seconds: float) -> pb.WhoAmIResponse:
            return await connection.security.WhoAmI(pb.WhoAmIRequest(), timeout=seconds)

        return await self._cluster.ask_anyone(call, limit("timeout", timeout))

    async def export_state(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> pb.SecuritySettings:
        """Return the users with their password hashes, the ACLs and whether permissions are on, for a backup."""
        return await self._describe(timeout, with_credentials=True)

    async def import_state(
        self, state: pb.SecuritySettings, *, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> builtins.list[str]:
        """Add an exported state. It never turns permissions off. Returns the users who kept their present password."""
        existing = {user.name for user in (await self._describe(timeout)).users}
        new = [user for user in state.users if user.name not in existing]
        request = pb.AlterSecurityRequest(
            create_users=new,
            add_acls=state.acls,
            token_users=state.token_users,
            seen_users=state.seen_users,
            deleted_users=state.deleted_users,
            set_grants=state.grants if state.grants.ByteSize() else None,
            enabled=state.enabled or None,
        )
        await self._alter(request, timeout)
        return [user.name for user in state.users if user.name in existing]


async def _user(name: str, password: str, salts: Sequence[pb.ScramCredential] = ()) -> pb.User:
    require_text("name", name, "pass the user name as a str")
    return pb.User(name=name, credentials=await in_thread(partial(hash_password, encode_password(password), salts)))


def _to_wire(acls: Acl | Iterable[Acl]) -> list[pb.Acl]:
    return [acl_to_wire(acl) for acl in ([acls] if isinstance(acls, Acl) else acls)]
