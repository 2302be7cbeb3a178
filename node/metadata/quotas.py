"""Users' quotas and the cluster's count limits, as `__cluster` stores them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.quotas import DEFAULT_LIMITS, DEFAULT_USER, RATES, UNLIMITED

USERS_MAX: Final = 10_000
USER_CHARACTERS_MAX: Final = 255

_HOW_TO_FREE: Final = {
    "partitions": "delete topics or queues",
    "producers": "reuse producers instead of creating new ones",
    "transactional_ids": "reuse transactional ids",
}


class QuotaTable:
    """A name that is absent is not set."""

    def __init__(self) -> None:
        self.users: dict[str, dict[str, int]] = {}
        self.limits: dict[str, int] = {}
        self.changes = 0
        """Applied by this process; not stored."""

    def apply(self, change: pb.QuotaSettings) -> None:
        """Set the values that the change names; 0 removes one."""
        self.changes += 1
        self.limits = _merged(self.limits, change.limits)
        for quota in change.quotas:
            if rates := _merged(self.users.pop(quota.user, {}), quota.rates):
                self.users[quota.user] = rates

    def stored(self) -> pb.QuotaSettings | None:
        """Everything, sorted. None if nothing is set, because older versions reject the field."""
        quotas = [pb.UserQuota(user=user, rates=rates) for user, rates in sorted(self.users.items())]
        return pb.QuotaSettings(quotas=quotas, limits=self.limits) if quotas or self.limits else None

    def rate(self, user: str, name: str) -> int:
        """The user's own rate, or else the default. 0 means unlimited."""
        rate = self.users.get(user, {}).get(name) or self.users.get(DEFAULT_USER, {}).get(name, 0)
        return 0 if rate == UNLIMITED else rate

    def refuse_count(self, name: str, count: int, added: int = 1, where: str = "the cluster") -> pb.Error | None:
        """The error for adding to `count` existing things, if that would pass the limit."""
        if not added or count + added <= self.limits.get(name, UNLIMITED):
            return None
        return make_error(
            pb.LIMIT_EXCEEDED,
            f"{where} has {count} {name.replace('_', ' ')}; {added} more would exceed the limit of {self.limits[name]}",
            hint=f"{_HOW_TO_FREE.get(name, 'delete some')}, or run: quorumlog limit set --{name.replace('_', '-')} N",
        )

    def check(self, change: pb.QuotaSettings) -> pb.Error | None:
        """Why a client's change is invalid, if it is."""
        for quota in change.quotas:
            user = quota.user
            if len(user) > USER_CHARACTERS_MAX or not user.isprintable() or user != user.strip() or user == "*":
                hint = "give the name that the client logs in with, or set the default quota"
                return make_error(pb.INVALID_REQUEST, f"{user!r:.80} is not a user name", hint=hint)
            if (error := _check_values("quota", quota.rates, RATES)) is not None:
                return error
        added = {quota.user for quota in change.quotas if any(quota.rates.values())} - self.users.keys()
        if added and len(self.users) + len(added) > USERS_MAX:
            message = f"at most {USERS_MAX} users can have their own quota"
            return make_error(pb.LIMIT_EXCEEDED, message, hint="use the default quota for most of them")
        return _check_values("limit", change.limits, DEFAULT_LIMITS)


def _merged(current: Mapping[str, int], change: Mapping[str, int]) -> dict[str, int]:
    return {name: value for name, value in {**current, **change}.items() if value}


def _check_values(what: str, values: Mapping[str, int], names: Collection[str]) -> pb.Error | None:
    for name, value in sorted(values.items()):
        if name not in names:
            return make_error(pb.INVALID_REQUEST, f"there is no {what} {name!r:.80}", hint=f"use {', '.join(names)}")
        if value < 0:
            return make_error(pb.INVALID_REQUEST, f"{what} {name} is negative", hint="give 1 or more")
    return None
