"""Who a verified token stands for, and for how long; who a device is; and the name of a deleted user."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, Self

from quorumlog.node.clock import Clock
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

DISPLAY_NAME_CHARACTERS_MAX: Final = 64
_DELETED: Final = "deleted:"
"""No user's name has a colon."""


def as_deleted(user: str) -> str:
    """The name that a deleted user's routes and timers have as their owner. No ACL applies to it."""
    return _DELETED + user


def deleted_user(principal: str) -> str:
    """The inverse of `as_deleted`; empty for any other principal."""
    return principal.removeprefix(_DELETED) if principal.startswith(_DELETED) else ""


class TokenPrincipal(str):
    """The name of a caller, with the groups of its own token.

    For a plain `str` principal, such as a route's creator, `Policy` uses the groups stored in the cluster instead.
    """

    groups: frozenset[str]

    def __new__(cls, name: str, groups: Iterable[str] = ()) -> Self:
        principal = super().__new__(cls, name)
        principal.groups = frozenset(groups)
        return principal


class DevicePrincipal(str):
    """`device:NAME` or `device-MAKER:NAME`, for a client whose certificate is from `mqtt_client_ca`.

    It is a type because a cluster without that CA may have ordinary certificates with such names.
    """

    __slots__ = ()


@dataclass(slots=True, eq=False)
class SigningKey:
    """A public key of the provider."""

    key_id: str | None
    algorithms: tuple[str, ...]
    public_key: Any
    trusted: bool = True
    """Cleared for good when the key is withdrawn, which ends its logins."""


@dataclass(frozen=True, slots=True)
class Token:
    """What a verified token says. Times are seconds since 1970."""

    principal: str
    groups: frozenset[str]
    """The group names, without their prefix."""
    issued_at: float
    expires_at: float
    accepted_until: float
    """The expiry plus the allowed clock skew."""
    key: SigningKey
    display_name: str = ""
    """For display only, because users may be able to choose their own."""

    @property
    def issued_ms(self) -> int:
        return int(self.issued_at * 1000)

    @property
    def expires_ms(self) -> int:
        return int(self.expires_at * 1000)

    def is_valid(self, clock: Clock) -> bool:
        return self.key.trusted and clock.wall_ms() < self.accepted_until * 1000


class TokenLogin:
    """The token login of one Kafka or AMQP connection, or one gRPC call. All its request contexts share it, and so see
    a renewal.
    """

    def __init__(self, token: Token, clock: Clock, is_revoked: Callable[[Token], bool]) -> None:
        self.token = token
        self.principal = TokenPrincipal(token.principal, token.groups)
        self._clock = clock
        self._is_revoked = is_revoked

    def renew(self, token: Token) -> None:
        """Continue with another token of the same user."""
        assert token.principal == self.principal
        self.token = token
        self.principal.groups = token.groups

    @property
    def is_current(self) -> bool:
        return self.token.is_valid(self._clock) and not self._is_revoked(self.token)

    @property
    def lifetime_ms(self) -> int:
        """The time left to renew: until the token expires or, with under a second left, until `accepted_until`."""
        now = self._clock.wall_ms() / 1000
        end = self.token.expires_at if self.token.expires_at - now >= 1 else self.token.accepted_until
        return max(1, int((end - now) * 1000))

    def ended(self) -> pb.Error:
        """The error for a login that is no longer current."""
        why = "has expired" if self.token.key.trusted else "was signed with a key that is no longer trusted"
        if self._is_revoked(self.token):
            why = "was issued before that user was deleted"
        return make_error(pb.TOKEN_EXPIRED, f"the token of {self.principal!r} {why}")
