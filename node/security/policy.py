"""The permission check. As in Kafka, a deny ACL wins. Otherwise an ACL, or a RabbitMQ tag or pattern, must allow."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Final

from quorumlog.common.acls import (
    DEFAULT_VHOST_PREFIX,
    WILDCARD,
    Acl,
    amqp_resource,
    device_prefix,
    in_default_vhost,
    split_amqp_resource,
)
from quorumlog.common.amqp.grants import DEFAULT_EXCHANGE
from quorumlog.common.oidc.names import group_principal
from quorumlog.node.security.grants import Grants, acl_operation
from quorumlog.node.security.principals import DevicePrincipal, TokenPrincipal, deleted_user
from quorumlog.node.tls.names import NODE_SUBJECT

DECISIONS_MAX: Final = 32_768
SEARCHES_MAX: Final = 4096
RESOURCE_CHARACTERS_MAX: Final = 1024
"""More than the name in any ACL, and than any AMQP name with its escaped virtual host."""
_USES: Final = ("describe", "read", "write", "create", "delete")
_IMPLIED: Final = ("describe", "describe-configs")
"""Allowed along with any other operation on a resource."""


class Policy:
    """Immutable ACLs and grants, with cached decisions. `groups` are the recorded ones of token users."""

    def __init__(
        self, acls: Iterable[Acl] = (), groups: Mapping[str, Iterable[str]] | None = None, grants: Grants | None = None
    ) -> None:
        self.rabbitmq = grants or Grants()
        self._recorded_groups = groups or {}
        self._members: dict[str, list[str]] = defaultdict(list)
        for member, names in self._recorded_groups.items():
            for name in names:
                self._members[group_principal(member, name)].append(member)
        self.acls = frozenset(acls)
        self._index: dict[tuple[str, str, str, bool], list[Acl]] = defaultdict(list)
        self.by_principal: dict[str, list[Acl]] = {}
        self._granted: dict[tuple[str, str, bool], list[Acl]] = defaultdict(list)
        for acl in self.acls:
            if acl.operation in ("read", "write", "all") and not acl.deny:
                self._granted[acl.resource_type, acl.name, acl.prefixed].append(acl)
            self.by_principal.setdefault(acl.principal, []).append(acl)
            self._index[acl.principal, acl.resource_type, acl.name, acl.prefixed].append(acl)
        self._prefix_lengths = {len(acl.name) for acl in self.acls if acl.prefixed}
        # Two callers with one name can differ in their token's groups, or in their type. So that is part of the key.
        self._cached = lru_cache(DECISIONS_MAX)(lambda _groups, *question: self._decide(*question))
        self._cached_any = lru_cache(SEARCHES_MAX)(lambda _groups, *question: self._allows_any(*question))
        self.readers = lru_cache(SEARCHES_MAX)(self._readers)
        self.owners = lru_cache(SEARCHES_MAX)(self._owners)

    def allows(self, principal: str, operation: str, resource_type: str, name: str, amqp: bool = False) -> bool:
        """Whether the principal may do that. `amqp`: the topic is an AMQP queue."""
        groups = principal.groups if isinstance(principal, TokenPrincipal) else type(principal)
        # Cutting the name bounds the cache, and changes no match.
        return self._cached(groups, principal, operation, resource_type, name[:RESOURCE_CHARACTERS_MAX], amqp)

    def names(self, principal: str) -> list[str]:
        """The principal, and those of its groups that have ACLs or grants."""
        own = principal.groups if isinstance(principal, TokenPrincipal) else self._recorded_groups.get(principal, ())
        return [principal, *sorted(name for group in own if self.mentions(name := group_principal(principal, group)))]

    def names_and_wildcard(self, principal: str) -> list[str]:
        """All names under which an ACL applies to the principal."""
        if deleted_user(principal):
            return []
        if isinstance(principal, DevicePrincipal):  # its CA has signed every device that the maker ever sold
            return [principal, device_prefix(principal) + WILDCARD]
        if not principal or principal.startswith(
            NODE_SUBJECT
        ):  # a node's certificate is no login: a removed node keeps it
            return self.names(principal)
        return [*self.names(principal), WILDCARD]

    def mentions(self, principal: str) -> bool:
        """Whether an ACL or a grant has this name."""
        return principal in self.by_principal or principal in self.rabbitmq.principals

    def acls_of(self, principal: str) -> list[Acl]:
        """The ACLs that name the principal or one of its groups."""
        return [acl for name in self.names(principal) for acl in self.by_principal.get(name, ())]

    def _decide(self, principal: str, operation: str, resource_type: str, name: str, amqp: bool = False) -> bool:
        question = principal, operation, resource_type, name, amqp
        return self.grants(*question) and not self.denies(*question)

    def _patterns(self, resource_type: str, name: str, amqp: bool) -> set[tuple[str, bool]]:
        patterns = {(name, False), (WILDCARD, False), *((name[:length], True) for length in self._prefix_lengths)}
        if (amqp or resource_type == "exchange") and in_default_vhost(name):
            marked = DEFAULT_VHOST_PREFIX + ("\0" if name.startswith("/") else name)
            lengths = (length for length in self._prefix_lengths if length >= len(DEFAULT_VHOST_PREFIX))
            patterns |= {(marked, False), *((marked[:length], True) for length in lengths)}
        return patterns

    def _matching(self, principal: str, operation: str, resource_type: str, name: str, amqp: bool = False) -> list[Acl]:
        patterns = self._patterns(resource_type, name, amqp)
        principals = self.names_and_wildcard(principal)
        keys = [(who, resource_type, *pattern) for who in principals for pattern in patterns]
        if operation == "create" and resource_type == "topic":  # as in Kafka, it can be granted on the cluster
            keys += [(who, "cluster", WILDCARD, False) for who in principals]
        return [acl for key in keys for acl in self._index.get(key, ())]

    def denies(self, principal: str, operation: str, resource_type: str, name: str, amqp: bool = False) -> list[Acl]:
        """The ACLs that deny it."""
        matching = self._matching(principal, operation, resource_type, name, amqp)
        return [acl for acl in matching if acl.deny and acl.operation in (acl_operation(operation), "all")]

    def grants(self, principal: str, operation: str, resource_type: str, name: str, amqp: bool = False) -> bool:
        """Whether an ACL, a tag or a pattern allows it, whatever ACLs deny on this resource."""
        if self._acl_grants(principal, acl_operation(operation), resource_type, name, amqp):
            return True
        if resource_type == "cluster":
            return self.rabbitmq.allow_on_cluster(self.names(principal), operation)
        covered = amqp or resource_type == "exchange"
        if not (covered and self.rabbitmq.allow(self.names(principal), operation, resource_type, name)):
            return False
        if (operation, resource_type) == ("write", "topic"):  # the pattern was for the default exchange
            return not self.denies(
                principal, "write", "exchange", amqp_resource(split_amqp_resource(name)[0], DEFAULT_EXCHANGE)
            )
        return True

    def _acl_grants(self, principal: str, operation: str, resource_type: str, name: str, amqp: bool) -> bool:
        implied = operation in _IMPLIED
        return any(
            not acl.deny and (acl.operation in (operation, "all") or (implied and _implies_describe(acl)))
            for acl in self._matching(principal, operation, resource_type, name, amqp)
        )

    def allows_any(self, principal: str, prefix: str, excluded: str | None) -> bool:
        """Whether ACLs allow anything on some topic or exchange whose name has `prefix`, but not `excluded`."""
        groups = principal.groups if isinstance(principal, TokenPrincipal) else type(principal)
        return self._cached_any(groups, principal, prefix, excluded)

    def granted_names(self, principal: str) -> set[tuple[str, str]]:
        """A resource type and a name for each ACL that allows the principal something, to ask about in its place."""
        acls = (acl for one in self.names_and_wildcard(principal) for acl in self.by_principal.get(one, ()))
        return {(acl.resource_type, _any_name(acl.name) if acl.prefixed else acl.name) for acl in acls if not acl.deny}

    def _allows_any(self, principal: str, prefix: str, excluded: str | None) -> bool:
        names = {("topic", _any_name(prefix)), ("exchange", _any_name(prefix))}
        for resource_type, granted in self.granted_names(principal):
            name = granted.removeprefix(DEFAULT_VHOST_PREFIX)
            inside = name.startswith(prefix) and not (excluded and name.startswith(excluded))
            if inside and resource_type in ("topic", "exchange"):
                names.add((resource_type, name))
        questions = ((principal, operation, *one, True) for one in names for operation in _USES)
        return any(self._acl_grants(*one) and not self.denies(*one) for one in questions)

    def candidates(self, operation: str, resource_type: str, name: str, amqp: bool) -> list[str]:
        """The principals that might be allowed to read, or to write to, a resource. No other is."""
        patterns = self._patterns(resource_type, name, amqp)
        acls = (acl for pattern in patterns for acl in self._granted.get((resource_type, *pattern), ()))
        granted = {acl.principal for acl in acls if acl.operation in (operation, "all")}
        candidates = {*self.by_principal, *self.rabbitmq.principals} if WILDCARD in granted else granted
        if amqp or resource_type == "exchange":
            in_vhost = self.rabbitmq.by_vhost.get(split_amqp_resource(name)[0], {})
            candidates.update(self.rabbitmq.readers(name) if operation == "read" else in_vhost)
        # A token user can combine the permissions of several groups.
        candidates.update(member for who in tuple(candidates) for member in self._members.get(who, ()))
        return sorted(candidates)

    def _readers(self, resource_type: str, name: str, amqp: bool) -> tuple[str, ...]:
        """The principals that may read a resource, without the cluster's administrators."""
        return tuple(
            principal
            for principal in self.candidates("read", resource_type, name, amqp)
            if self._decide(principal, "read", resource_type, name, amqp)
            and not self.allows(principal, "alter", "cluster", WILDCARD)
        )

    def _owners(self, resource_type: str, name: str, amqp: bool) -> tuple[str, ...]:
        """Those of the readers that may also create it."""
        resource = resource_type, name, amqp
        return tuple(principal for principal in self.readers(*resource) if self._decide(principal, "create", *resource))

    def is_administrator(self, principal: str) -> bool:
        """Whether the principal may list and change users and ACLs."""
        return all(self.allows(principal, operation, "cluster", WILDCARD) for operation in ("alter", "describe"))


def _any_name(prefix: str) -> str:
    """No ACL holds a NUL, so this name stands for those with the prefix that no longer ACL matches."""
    return prefix + "\0"


def _implies_describe(acl: Acl) -> bool:
    return acl.resource_type != "cluster" or acl.operation == "alter"
