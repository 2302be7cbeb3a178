"""The commands of `quorumlog user` for RabbitMQ's tags and permissions."""

import argparse
from collections.abc import Callable, Iterable, Mapping

from quorumlog.cli.arguments import ClientCommand
from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.losses import add_dry_run, report_dry_run
from quorumlog.cli.operating import perform
from quorumlog.cli.output import print_json, print_table
from quorumlog.common.amqp.grants import RIGHTS, Grant, as_dict, by_key
from quorumlog.common.text import printable
from quorumlog.proto import client_pb2 as pb
from quorumlog.sync import Client
from quorumlog.tools.definitions.changes import clear_permission, set_permission, set_tags
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations.security import change_grants, describe_security


def add_commands(add: Callable[[str, str, ClientCommand], argparse.ArgumentParser]) -> None:
    """`add` makes one subcommand."""
    listing = add("permissions", "list RabbitMQ's tags and permissions; for ACLs see `acl list`", _list)
    listing.add_argument("name", nargs="?", help="only those of this user")
    tags = add("set-tags", "replace a user's RabbitMQ tags", _set_tags)
    grant = add("set-permissions", "replace a user's RabbitMQ permission in a virtual host", _set_permission)
    clear = add("clear-permissions", "remove a user's permission and allowing ACLs in a virtual host", _clear)
    for one in tags, grant, clear:
        add_dry_run(one, "only show what it would replace")
        one.add_argument("name", help="a user, oidc:NAME or oidc-group:NAME")
    tags.add_argument("tags", nargs="*", help="such as monitoring or administrator; none removes all")
    for right in RIGHTS:
        grant.add_argument(right, help=f"a regular expression for the names that it may {right}; '' for none")
    for one in grant, clear:
        one.add_argument("--vhost", default="/", metavar="NAME", help="the virtual host (default: /)")


def grants_of(client: Client, arguments: argparse.Namespace, user: str | None) -> list[Grant]:
    """Return the grants of one user, or of all users."""
    return [one for key, one in sorted(by_key(state_of(client, arguments).grants).items()) if user in (None, key.user)]


def state_of(client: Client, arguments: argparse.Namespace) -> pb.SecuritySettings:
    return perform(client, arguments, describe_security).value


def _list(client: Client, arguments: argparse.Namespace) -> None:
    rows = list(map(as_dict, grants_of(client, arguments, arguments.name)))
    if arguments.output == "json":
        print_json(rows)
        return
    columns = "user", "tags", "vhost", "exchange", *RIGHTS
    print_table([one.upper() for one in columns], [[_cell(row.get(one)) for one in columns] for row in rows])


def _cell(value: object) -> str | None:
    if isinstance(value, list):
        return ",".join(value) or None
    return None if value is None else str(value) or "''"


def _change(
    client: Client, arguments: argparse.Namespace, make: Callable[[pb.SecuritySettings], pb.AlterSecurityRequest]
) -> None:
    change = perform(client, arguments, change_grants, arguments.name, make).value
    if arguments.dry_run:
        _preview(arguments, change.before, change.request)
    elif arguments.output == "json":
        print_json({"name": arguments.name, "changed": change.changed})
    else:
        print(printable(f"changed user {arguments.name}" if change.changed else "nothing had to change"))


def _preview(arguments: argparse.Namespace, state: pb.SecuritySettings, request: pb.AlterSecurityRequest) -> None:
    stored = by_key(state.grants)
    new = by_key(request.set_grants)
    old = [as_dict(stored[key]) for key in (*new, *by_key(request.remove_grants)) if key in stored]
    acls = sum(acl in state.acls for acl in request.remove_acls)
    change = f"from {_rights(old)} to {_rights(map(as_dict, new.values()))}"
    place = f" in vhost {arguments.vhost}" if "vhost" in arguments else ""
    text = f"change user {arguments.name}{place} {change}, and remove {counted(acls, 'ACL')}"
    report_dry_run(arguments, text, name=arguments.name, acls=acls, replaces=old)


def _rights(grants: Iterable[Mapping[str, object]]) -> str:
    words = (f"{one}={_cell(grant[one]) or 'none'}" for grant in grants for one in ("tags", *RIGHTS) if one in grant)
    return " ".join(words) or "nothing"


def _set_tags(client: Client, arguments: argparse.Namespace) -> None:
    tags = pb.UserTags(user=arguments.name, tags=[tag for one in arguments.tags for tag in one.split(",") if tag])
    _change(client, arguments, lambda state: set_tags(state, tags))


def _set_permission(client: Client, arguments: argparse.Namespace) -> None:
    patterns = {right: getattr(arguments, right) for right in RIGHTS}
    permission = pb.VhostPermission(user=arguments.name, vhost=arguments.vhost, **patterns)
    _change(client, arguments, lambda state: set_permission(state, permission))


def _clear(client: Client, arguments: argparse.Namespace) -> None:
    def clear(state: pb.SecuritySettings) -> pb.AlterSecurityRequest:
        if not (request := clear_permission(state, arguments.name, arguments.vhost)).ByteSize():
            message = f"user {arguments.name!r} has no permission in vhost {arguments.vhost!r}, so nothing was removed"
            raise CommandFailed(message, "see quorumlog user permissions")
        return request

    _change(client, arguments, clear)
