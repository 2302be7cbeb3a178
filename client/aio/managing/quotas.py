"""Manages users' quotas and the cluster's count limits."""

import asyncio
import builtins
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.arguments import require_text
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.quotas import CONNECTIONS, DEFAULT_LIMITS, DEFAULT_USER, RATES, TEAM_LIMITS, UNLIMITED
from quorumlog.util.durations import Timeout, limit

type Amount = int | Literal["unlimited"]
NODE_SECONDS: Final = 2.0
"""How long each node may take to count its connections."""


@dataclass(frozen=True, slots=True)
class Quota:
    """A user's rates, per second and node. The default quota has `user=None`. A rate of None is not set."""

    user: str | None
    produce_bytes: Amount | None = None
    fetch_bytes: Amount | None = None
    requests: Amount | None = None


@dataclass(frozen=True, slots=True)
class Limit:
    """How many of something the cluster may have, and has."""

    name: str
    maximum: Amount
    count: int


@dataclass(frozen=True, slots=True)
class TeamLimit:
    """A limit of the prefix, vhost or user `team`; `scope` says which.

    Connections are limited on each node, so their `count` is the highest of the nodes that answer.
    """

    scope: str
    team: str
    name: str
    maximum: int
    count: int


class Quotas:
    """How fast each user may produce, fetch and send requests; `client.quotas`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> builtins.list[Quota]:
        """Return the quotas that are set, the default first."""
        return [
            Quota(one.user or None, **{name: _amount(one.rates[name]) for name in RATES if name in one.rates})
            for one in (await describe_quotas(self._cluster, timeout)).settings.quotas
        ]

    async def set(
        self,
        user: str | None,
        *,
        produce_bytes: Amount | None = None,
        fetch_bytes: Amount | None = None,
        requests: Amount | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> None:
        """Set the given rates of a user, or with None the default. "unlimited" exempts a user from the default.

        Args:
            produce_bytes, fetch_bytes, requests: per second and node. None leaves a rate as it is.
        """
        given = zip(RATES, (produce_bytes, fetch_bytes, requests), strict=True)
        if not (rates := {name: _number(name, value) for name, value in given if value is not None}):
            raise ValueError("give at least one of produce_bytes, fetch_bytes and requests")
        await self._change(user, rates, timeout)

    async def delete(self, user: str | None, *rates: str, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Remove the named rates, or all, so that the default applies. With None, remove them from the default."""
        await self._change(user, dict.fromkeys(rates or RATES, 0), timeout)

    async def _change(self, user: str | None, rates: Mapping[str, int], timeout: Timeout) -> None:
        if user == DEFAULT_USER:
            raise ValueError("the user name is empty; pass None for the default quota")
        quota = pb.UserQuota(user=user or DEFAULT_USER, rates=rates)
        await alter_quotas(self._cluster, pb.QuotaSettings(quotas=[quota]), timeout)


class Limits:
    """How many topics, partitions, groups and so on the cluster or a team may have; `client.limits`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> builtins.list[Limit]:
        """Return every limit of the cluster with its current count."""
        found = await describe_quotas(self._cluster, timeout)
        limits = found.settings.limits
        return [Limit(name, _amount(limits.get(name, UNLIMITED)), found.counts[name]) for name in DEFAULT_LIMITS]

    async def set(
        self,
        /,
        *,
        prefix: str | None = None,
        vhost: str | None = None,
        user: str | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
        **limits: Amount,
    ) -> None:
        """Set limits by name, as in `set(topics=500, groups="unlimited")`. What already exists keeps working.

        With a `prefix` or `vhost`, set its `partitions`, `queues` and `stored_bytes`; with a `user`, its `connections`.
        """
        team = _team(prefix=prefix, vhost=vhost, user=user)
        if not limits:
            raise ValueError(f"give at least one of {', '.join(TEAM_LIMITS[team.scope] if team else DEFAULT_LIMITS)}")
        numbers = {name: _number(name, value) for name, value in limits.items()}
        if team is not None:
            team.limits.update({name: 0 if number == UNLIMITED else number for name, number in numbers.items()})
        elif scopes := [one for one, names in TEAM_LIMITS.items() if (limits.keys() - DEFAULT_LIMITS) & {*names}]:
            raise ValueError(f"that is no limit of the whole cluster: name a {' or '.join(scopes)}")
        settings = pb.QuotaSettings(teams=[team]) if team else pb.QuotaSettings(limits=numbers)
        await alter_quotas(self._cluster, settings, timeout)

    async def teams(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> builtins.list[TeamLimit]:
        """Return the limits of prefixes, virtual hosts and users, with their current counts."""
        return (await team_limits(self._cluster, timeout)).limits

    async def delete(
        self,
        *,
        prefix: str | None = None,
        vhost: str | None = None,
        user: str | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> None:
        """Remove all limits of a prefix, virtual host or user."""
        if (team := _team(prefix=prefix, vhost=vhost, user=user)) is None:
            raise ValueError("give a prefix, vhost or user")
        team.limits.update(dict.fromkeys(TEAM_LIMITS[team.scope], 0))
        await alter_quotas(self._cluster, pb.QuotaSettings(teams=[team]), timeout)


def _team(**names: str | None) -> pb.TeamLimits | None:
    given = {scope: name for scope, name in names.items() if name is not None}
    if len(given) > 1:
        raise ValueError("give only one of prefix, vhost and user")
    for scope, name in given.items():
        require_text(scope, name, "pass the name as a str")
        return pb.TeamLimits(scope=scope, name=name.removesuffix("*") if scope == "prefix" else name)
    return None


async def describe_quotas(cluster: Cluster, timeout: Timeout) -> pb.DescribeQuotasResponse:
    """Return all quotas and limits."""
    return await cluster.ask_anyone(_describe, Deadline(limit("timeout", timeout)).left())


async def _describe(connection: Connection, seconds: float) -> pb.DescribeQuotasResponse:
    return await connection.admin.DescribeQuotas(pb.DescribeQuotasRequest(), timeout=seconds)


class TeamLimits(NamedTuple):
    """The limits of all teams."""

    limits: list[TeamLimit]
    counted_on: list[int] | None
    """The nodes whose connections were counted; None if no user's are limited."""


async def team_limits(cluster: Cluster, timeout: Timeout) -> TeamLimits:
    """Return the limits of teams. Each node knows only its own connections, so all are asked if those are limited."""
    found = await describe_quotas(cluster, timeout)
    limits_connections = any(CONNECTIONS in team.limits for team in found.settings.teams)
    by_node = await _describe_on_each_node(cluster) if limits_connections else {}
    connections = Counter[str]()
    for answer in found, *by_node.values():
        connections |= Counter({one.name: one.limits[CONNECTIONS] for one in answer.team_counts if one.scope == "user"})
    limits = [
        TeamLimit(
            team.scope, team.name, name, maximum, connections[team.name] if name == CONNECTIONS else counts.limits[name]
        )
        for team, counts in zip(found.settings.teams, found.team_counts, strict=True)
        for name, maximum in sorted(team.limits.items())
    ]
    return TeamLimits(limits, list(by_node) if limits_connections else None)


async def _describe_on_each_node(cluster: Cluster) -> dict[int, pb.DescribeQuotasResponse]:
    by_node = {}

    async def ask(node: pb.NodeInfo) -> None:
        with suppress(QuorumlogError):
            by_node[node.node_id] = await cluster.ask(node.address, _describe, NODE_SECONDS)

    await asyncio.gather(*map(ask, list(cluster.cache.nodes.values())))
    return by_node


async def alter_quotas(cluster: Cluster, settings: pb.QuotaSettings, timeout: Timeout) -> None:
    """Change the values that `settings` names; 0 removes one."""

    async def call(connection: Connection, seconds: float) -> pb.AlterQuotasResponse:
        return await connection.admin.AlterQuotas(pb.AlterQuotasRequest(settings=settings), timeout=seconds)

    await cluster.ask_anyone(call, Deadline(limit("timeout", timeout)).left())


def _amount(number: int) -> Amount:
    return "unlimited" if number == UNLIMITED else number


def _number(name: str, value: object) -> int:
    if value == "unlimited":
        return UNLIMITED
    if isinstance(value, bool) or not isinstance(value, int) or not 0 < value <= UNLIMITED:
        raise ValueError(f'{name} must be an integer from 1 to 2**63 - 1, or "unlimited"; got {value!r}')
    return value
