"""Remarks on an ACL or a limit for a user or virtual host that does not exist.

It may be a typing error. It is no reason to refuse, because names from certificates and sign-on have no user.
A lookup that fails gives no remark: the caller may lack that permission, or the new limit may refuse it.
"""

from collections.abc import Sequence
from contextlib import suppress

from quorumlog.aio.client import Client
from quorumlog.aio.managing.security import deletable_names, describe_security
from quorumlog.common.acls import DEFAULT_VHOST_PREFIX, WILDCARD, Acl, device_prefix, split_amqp_resource
from quorumlog.common.oidc.names import is_sign_on_name, is_token_user, suggestion
from quorumlog.errors import QuorumlogError
from quorumlog.proto.quotas import ANONYMOUS


async def acl_remarks(client: Client, acls: Sequence[Acl], timeout: float) -> list[str]:
    """For ACLs of one principal that are about to be added."""
    user = acls[0].principal
    is_remarked_by_node = acls[0].deny and is_sign_on_name(user)
    remarks = [] if user == WILDCARD or is_remarked_by_node else await _of_user(client, user, "the ACLs apply", timeout)
    return remarks + await _of_vhosts(client, {*filter(None, map(_vhost_of, acls))}, "the ACLs apply", timeout)


async def limit_remarks(client: Client, timeout: float, *, user: str | None, vhost: str | None = None) -> list[str]:
    """For a limit or a quota."""
    if user and user != ANONYMOUS:
        return await _of_user(client, user, "the limit applies", timeout)
    return await _of_vhosts(client, {vhost} if vhost else set(), "the limit applies", timeout)


def _vhost_of(acl: Acl) -> str | None:
    """The virtual host that an ACL names in full, as in /VHOST/NAME."""
    is_amqp = acl.resource_type in ("topic", "exchange") and acl.name.startswith("/") and acl.name.count("/") > 1
    return split_amqp_resource(acl.name)[0] if is_amqp and not acl.name.startswith(DEFAULT_VHOST_PREFIX) else None


async def _of_user(client: Client, user: str, effect: str, timeout: float) -> list[str]:
    if device_prefix(user) or (is_sign_on_name(user) and not is_token_user(user)):  # no list has devices or groups
        return []
    with suppress(QuorumlogError):
        state = await describe_security(client._cluster, timeout)
        if user in deletable_names(state):
            return []
        if not is_token_user(user):
            return [f"there is no user {user}: {effect} to a certificate or later user of that name"]
        advice = suggestion(user, state.seen_users) or f"{effect} to a later token with that subject"
        return [f"no login as {user} is on record: {advice}"]
    return []


async def _of_vhosts(client: Client, vhosts: set[str], effect: str, timeout: float) -> list[str]:
    if not vhosts:
        return []
    with suppress(QuorumlogError):
        missing = vhosts.difference((await client.amqp.describe(timeout=timeout)).vhosts)
        return [f"there is no virtual host {name}: {effect} to a later one of that name" for name in sorted(missing)]
    return []
