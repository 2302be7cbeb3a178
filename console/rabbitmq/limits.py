"""The limits of virtual hosts and users. They are those of `quorumlog limit`, under RabbitMQ's names."""

from dataclasses import dataclass
from typing import Final

from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json
from quorumlog.console.errors import invalid
from quorumlog.console.rabbitmq.call import ManagementCall, not_found
from quorumlog.proto.quotas import UNLIMITED
from quorumlog.tools.definitions.limits import limit_name, limits_json, read_limits, store_limit


@dataclass(frozen=True, slots=True)
class Limits:
    """The handlers for one scope. `unsupported` is the limit that only RabbitMQ has."""

    scope: str
    unsupported: str

    async def by_owner(self, call: ManagementCall) -> dict[str, Json]:
        """The limits of each virtual host or user that has any; empty if the caller may not see limits."""
        return limits_json(await read_limits(call.client, TIMEOUT), self.scope)

    async def get(self, call: ManagementCall, owner: str | None = None) -> list[Json]:
        """List all limits, or those of one virtual host or user."""
        if owner is not None:
            await self._check_exists(call, owner)
        found = await self.by_owner(call)
        return [{self.scope: name, "value": value} for name, value in found.items() if owner in (None, name)]

    async def put(self, call: ManagementCall, owner: str, name: str) -> None:
        """Set a limit. A negative value means that there is none."""
        await self._check_exists(call, owner)
        value = (await call.body()).given.get("value")
        if type(value) is not int or value >= UNLIMITED:
            raise invalid(f"value must be a whole number below 2**63 - 1, not {value!r:.40}")
        if name == self.unsupported and value < 0:
            return
        if name != limit_name(self.scope):
            hint = "it has max-queues for a vhost, and max-connections for a user"
            raise invalid(f"quorumlog has no limit {name!r:.40} for a {self.scope}", hint)
        if value == 0:
            raise invalid("quorumlog has no limit of 0", "remove the permissions instead, or give -1 for no limit")
        await self._store(call, owner, max(value, 0))

    async def delete(self, call: ManagementCall, owner: str, name: str) -> None:
        """Remove a limit, if it is set."""
        await self._check_exists(call, owner)
        if name == limit_name(self.scope):
            await self._store(call, owner, 0)

    async def forget(self, call: ManagementCall, owner: str) -> None:
        """Remove the limit of a deleted virtual host or user, so that a new one of that name does not get it."""
        if owner in await self.by_owner(call):
            await self._store(call, owner, 0)

    async def _store(self, call: ManagementCall, owner: str, maximum: int) -> None:
        await store_limit(call.client, (self.scope, owner), maximum, TIMEOUT)

    async def _check_exists(self, call: ManagementCall, owner: str) -> None:
        if self.scope == "vhost":
            await call.topology(owner)
        elif owner not in await call.client.users.list(timeout=TIMEOUT):
            raise not_found()


VHOST_LIMITS: Final = Limits("vhost", unsupported="max-connections")
USER_LIMITS: Final = Limits("user", unsupported="max-channels")
