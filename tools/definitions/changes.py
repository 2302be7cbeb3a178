"""The requests that set one user's tags or permission, for the command line and the management API.

Each also removes the ACLs that were shown in its place, such as those of an import by release 0.3. Otherwise narrowing
a permission would take nothing away.
"""

from quorumlog.common.acls import Acl, acl_from_wire, acl_to_wire
from quorumlog.common.amqp.grants import by_key, key_of, to_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.definitions.permissions import ADMINISTRATOR, is_within, to_tags


def set_tags(state: pb.SecuritySettings, tags: pb.UserTags) -> pb.AlterSecurityRequest:
    """Replace the tags."""
    request, own = pb.AlterSecurityRequest(set_grants=to_wire([tags])), allowing_acls(state, tags.user)
    before = next((list(one.tags) for one in state.grants.tags if one.user == tags.user), to_tags(own))
    if "administrator" in before and "administrator" not in tags.tags:
        request.remove_acls.extend(acl_to_wire(Acl(tags.user, one, "cluster")) for one in ("all", *ADMINISTRATOR))
    return request


def set_permission(state: pb.SecuritySettings, permission: pb.VhostPermission) -> pb.AlterSecurityRequest:
    """Replace the permission. Repeating the stored one changes nothing, so ACLs beside it then stay."""
    is_repeated = by_key(state.grants).get(key_of(permission)) == permission
    replaced = [] if is_repeated else _acls_within(state, permission.user, permission.vhost)
    return pb.AlterSecurityRequest(set_grants=to_wire([permission]), remove_acls=replaced)


def clear_permission(state: pb.SecuritySettings, user: str, vhost: str) -> pb.AlterSecurityRequest:
    """Remove the permission. Denies stay, and so do ACLs that reach beyond the virtual host."""
    stored = [one for one in state.grants.permissions if (one.user, one.vhost) == (user, vhost)]
    return pb.AlterSecurityRequest(remove_grants=to_wire(stored), remove_acls=_acls_within(state, user, vhost))


def allowing_acls(state: pb.SecuritySettings, user: str) -> list[Acl]:
    """The ACLs that name the user, without the denies."""
    return [acl_from_wire(acl) for acl in state.acls if acl.principal == user and not acl.deny]


def _acls_within(state: pb.SecuritySettings, user: str, vhost: str) -> list[pb.Acl]:
    return [acl_to_wire(acl) for acl in allowing_acls(state, user) if is_within(vhost, acl)]
