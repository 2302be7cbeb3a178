"""Warns an administrator whose ACL names nobody, and says what the deletion of a user does."""

import shlex
from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from operator import attrgetter

from quorumlog.common.acls import Acl, acl_command, acl_from_wire, amqp_resource
from quorumlog.common.oidc.names import group_principal, is_sign_on_name, is_token_user, prefix_of, suggestion
from quorumlog.node.amqp.leavers_routes import routes_after
from quorumlog.node.api.revocations import WARNINGS_MAX
from quorumlog.node.broker.broker import Broker
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeSecurity


class LeaverWarnings:
    """Builds the warnings for one change of users or ACLs. Create it before the `change` that is expected."""

    def __init__(self, broker: Broker, request: pb.AlterSecurityRequest, change: ChangeSecurity) -> None:
        self._broker = broker
        self._state = broker.catalogue.security
        self._request = request
        self._routes = broker.parts.amqp.cluster.routes.permissions
        self._route_warnings = [one.text for one in routes_after(broker.catalogue, request.delete_users, change)]

    def after(self, change: ChangeSecurity) -> Iterator[str]:
        yield from self._deletions(change)
        yield from self._unknown_names()
        yield from self._inherited_bindings()
        removed = {acl.principal for acl in change.remove_acls if not acl.deny}.difference(self._request.delete_users)
        for name in sorted(filter(is_token_user, removed)):
            if name not in self._state.token_users:  # otherwise `revocation_warnings` knows its groups
                yield f"{name!r} keeps what its groups may do: to rule that out, add the ACL with --deny"

    def _deletions(self, change: ChangeSecurity) -> Iterator[str]:
        denies = [acl for acl in map(acl_from_wire, change.remove_acls) if acl.deny]
        for name in self._request.delete_users:
            if own := [acl for acl in denies if acl.principal == name]:
                undo = _adding(own)
                yield f"the ACLs that denied {name!r} are deleted too, so what they stopped works again; undo: {undo}"
            if is_token_user(name):
                deny = f"quorumlog acl add {shlex.quote(name)} --role admin --deny"
                yield f"{name!r} can still log in with a new token: remove the user at the provider, or run: {deny}"
        yield from self._route_warnings

    def _inherited_bindings(self) -> Iterator[str]:
        denied = {acl.principal for acl in self._request.add_acls if acl.deny}
        for one in self._routes.inherited_bindings(denied) if denied else ():
            yield (
                f"the denied user's binding from exchange {amqp_resource(one.vhost, one.source)!r} to "
                f"{one.destination!r} still carries messages, because other users own its ends: unbind it to stop it"
            )

    def _is_known_group(self, name: str) -> bool:
        policy = self._state.policy
        if name in policy.rabbitmq.principals or any(not acl.deny for acl in policy.by_principal.get(name, ())):
            return True
        group = name.partition(":")[2]
        members = (user.name for user in self._state.token_users.values() if group in user.groups)
        return any(group_principal(user, group) == name for user in members)

    def _unknown_names(self) -> Iterator[str]:
        state = self._state
        acls = self._request.add_acls
        known = {*state.users, *state.token_users, *state.seen_users, *state.deleted_ms}
        denied = {acl.principal for acl in acls if acl.deny}
        prefixes = {one.prefix + kind for one in self._broker.config.issuers for kind in ("", "-group")}
        for name in islice(sorted(denied - known), WARNINGS_MAX):
            meant = suggestion(name, state.seen_users.values())
            if prefixes and is_sign_on_name(name) and prefix_of(name) not in prefixes:
                yield f"no issuer has the prefix of {name!r}, so nobody is denied: use {', '.join(sorted(prefixes))}"
            elif meant or is_token_user(name):
                advice = meant or "find the subject with quorumlog user list, or at the provider"
                yield f"no login as {name!r} is on record, so the deny may stop nobody: {advice}"
            elif is_sign_on_name(name) and not self._is_known_group(name):
                advice = "compare it with what quorumlog acl status shows for a member"
                yield f"{name!r} has no permissions and no recorded member, so the deny may stop nobody: {advice}"


def _adding(acls: Iterable[Acl]) -> str:
    """The shell command that adds just these ACLs of one user."""
    operation = attrgetter("operation")
    groups = groupby(sorted(acls, key=operation), operation)
    return " && ".join(acl_command("add", list(group)) for _, group in groups)
