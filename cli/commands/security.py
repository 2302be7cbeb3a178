"""`quorumlog user` and `quorumlog acl`."""

import argparse
from collections.abc import Callable, Sequence
from dataclasses import asdict
from datetime import UTC, datetime

from quorumlog.aio.credentials import COMMAND_LINE, Credentials, password_from_environment
from quorumlog.aio.managing.people import user_rows
from quorumlog.cli.arguments import ClientCommand, add_common, duration, with_client
from quorumlog.cli.commands import user_grants
from quorumlog.cli.errors import CommandFailed, UsageError
from quorumlog.cli.login import confirm_password, new_password
from quorumlog.cli.losses import add_dry_run, report_dry_run
from quorumlog.cli.operating import perform
from quorumlog.cli.output import note, print_json, print_table
from quorumlog.cli.people import labels_of
from quorumlog.common.acls import OPERATIONS, ROLES, WILDCARD, Acl
from quorumlog.common.oidc.names import labelled
from quorumlog.common.text import printable
from quorumlog.errors import AuthenticationFailed
from quorumlog.sync import Client
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations.security import (
    Rules,
    SwitchPreview,
    add_acls,
    create_user,
    delete_user,
    remove_acls,
    switch_permissions,
)

_RESOURCES = {
    "topic": "a topic",
    "queue": "a queue and its dead letters: the topics NAME and NAME.dead",
    "group": "a consumer group",
    "transactional-id": "a transactional id",
    "exchange": "an AMQP exchange",
    "mqtt-topic": "MQTT topics, as a filter such as 'devices/{user}/#'",
    "any": "whatever has this name",
}


def _commands(parser: argparse.ArgumentParser) -> Callable[[str, str, ClientCommand], argparse.ArgumentParser]:
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    def add(name: str, what: str, action: ClientCommand) -> argparse.ArgumentParser:
        one = commands.add_parser(name, help=what, description=f"{what[0].upper()}{what[1:]}.")
        add_common(one)
        one.set_defaults(run=with_client(action))
        return one

    return add


def _add_new_password(parser: argparse.ArgumentParser) -> None:
    about = "the password to set; - is standard input (default: a prompt)"
    parser.add_argument("--new-password-file", metavar="FILE", help=about)


def user(parser: argparse.ArgumentParser) -> None:
    """Create, list and delete users, and change passwords."""
    add = _commands(parser)
    create = add("create", "create a user for all protocols", _create)
    add("list", "list the users", _list_users)
    password = add("password", "change a password, and end the logins with the old one", _set_password)
    delete = add("delete", "delete a user with its ACLs and grants, and stop what runs as that user", _delete)
    for one in create, password, delete:
        one.add_argument("name", help="name of the user")
    _add_new_password(create)
    _add_new_password(password)
    about = "let the old password and its logins work for this long, such as 24h"
    password.add_argument("--keep-previous", type=duration, default=0.0, metavar="DURATION", help=about)
    create.add_argument("--if-not-exists", action="store_true", help="leave an existing user as it is")
    delete.add_argument("--if-exists", action="store_true", help="succeed if there is no such user")
    add_dry_run(delete, "only count what it has")
    user_grants.add_commands(add)


def acl(parser: argparse.ArgumentParser) -> None:
    """Grant, revoke and list permissions, and turn them on or off."""
    add = _commands(parser)
    adding = add("add", "add ACLs", _add)
    removing = add("remove", "remove the ACLs that the same `add` makes", _remove)
    for one in adding, removing:
        add_dry_run(one, "only list them")
        one.add_argument(
            "principal",
            help="a user, a certificate's common name, oidc:NAME, oidc-group:NAME, device:NAME, device:*, "
            "or * for all logged in, except devices",
        )
        one.add_argument(
            "--role", action="append", choices=list(ROLES), help="a set of operations on the named resources"
        )
        one.add_argument("--operation", action="append", type=str.lower, choices=OPERATIONS, help="one operation")
        about = "deny it, whatever other ACLs allow; a role without resources is denied on everything"
        one.add_argument("--deny", action="store_true", help=about)
        resources = one.add_argument_group("resources", "Each may be repeated. 'NAME*' is a prefix, and '*' is all.")
        for kind, about in _RESOURCES.items():
            resources.add_argument(f"--{kind}", dest=kind, action="append", metavar="NAME", help=about)
        resources.add_argument("--cluster", action="store_true", help="nodes, users, ACLs and quotas")
    add("list", "list the ACLs", _list_acls).add_argument("principal", nargs="?", help="only those that apply to it")
    add("status", "show whether permissions are on, and who you are", _status)
    enable = add("enable", "make an administrator, and deny whatever no ACL allows; safe to repeat", _enable)
    enable.add_argument("--admin", required=True, metavar="NAME", help="gets the admin role; created if it is missing")
    enable.add_argument("--certificate", action="store_true", help="it is the name in your certificate, not a user")
    _add_new_password(enable)
    disable = add("disable", "let every client do everything; users and ACLs are kept", _disable)
    for one in enable, disable:
        add_dry_run(one, "only count the ACLs that this concerns")


def _report(arguments: argparse.Namespace, text: str, **fields: object) -> None:
    if arguments.output == "json":
        print_json(fields)
    else:
        print(printable(text))


def _create(client: Client, arguments: argparse.Namespace) -> None:
    name, password = arguments.name, new_password(arguments.name, arguments.new_password_file)
    created = perform(client, arguments, create_user, name, password, if_not_exists=arguments.if_not_exists).value
    _report(arguments, f"created user {name}" if created else f"user {name} exists", name=name, created=created)


def _list_users(client: Client, arguments: argparse.Namespace) -> None:
    rows = user_rows(user_grants.state_of(client, arguments))
    if arguments.output == "json":
        print_json(rows)
    elif any("last_login" in row for row in rows):
        cells = [[row["name"], row.get("display_name"), row.get("last_login")] for row in rows]
        print_table(["USER", "NAME", "LAST LOGIN"], cells)
    else:
        print_table(["USER"], [[row["name"]] for row in rows])


def _set_password(client: Client, arguments: argparse.Namespace) -> None:
    name, password = arguments.name, new_password(arguments.name, arguments.new_password_file)
    client.users.set_password(name, password, keep_previous=arguments.keep_previous, timeout=arguments.timeout)
    _report(arguments, f"changed the password of {name}", changed=name)


def _delete(client: Client, arguments: argparse.Namespace) -> None:
    name = arguments.name
    result = perform(client, arguments, delete_user, name, if_exists=arguments.if_exists)
    found = result.value
    effects = {"running": [one._asdict() for one in found.running], "unknown": list(result.unknown)}
    if not arguments.dry_run:
        text = f"deleted user {name}" if found.existed else f"user {name} does not exist; any ACLs of that name stay"
        _report(arguments, text, deleted=name, existed=found.existed, **effects)
    elif found.rules is None:
        report_dry_run(arguments, f"change nothing: user {name} does not exist", deleted=name, existed=False, **effects)
    else:
        text = f"delete user {name} with {_counted_rules(found.rules)}"
        report_dry_run(arguments, text, deleted=name, existed=True, **asdict(found.rules), **effects)
    for one in found.running if arguments.output != "json" else ():
        print(printable(f"  {one.text}"))


def _counted_rules(rules: Rules) -> str:
    return f"{counted(rules.acls, 'ACL')} and {counted(rules.grants, 'RabbitMQ grant')}"


def _resources(arguments: argparse.Namespace) -> list[tuple[str, str, bool]]:
    found = [("cluster", WILDCARD, False)] if arguments.cluster else []
    for kind in _RESOURCES:
        for given in getattr(arguments, kind) or ():
            prefixed = given.endswith(WILDCARD) and given != WILDCARD
            found.append(("topic" if kind == "queue" else kind, given[:-1] if prefixed else given, prefixed))
            if kind == "queue" and not given.endswith(WILDCARD):
                found.append(("topic", f"{given}.dead", False))
    return found


def _acls(arguments: argparse.Namespace) -> list[Acl]:
    principal, resources = arguments.principal.removeprefix("User:"), _resources(arguments)
    roles, operations = arguments.role or [], arguments.operation or []
    if not (roles or operations):
        raise UsageError("no permission was named", "pass --role or --operation")
    if operations and not resources:
        raise UsageError("--operation needs a resource", "pass --topic, --group, --cluster or another")
    acls = [] if resources else [one for role in roles for one in Acl.for_role(principal, role, name=WILDCARD)]
    for given, name, prefixed in resources:
        found = [
            Acl(principal, operation, kind, name, prefixed)
            for kind in (("topic", "group", "transactional-id", "exchange") if given == "any" else (given,))
            for operation in (*operations, *(one for role in roles for one in ROLES[role].get(kind, ())))
        ]
        if not found:
            raise UsageError(f"the role {roles[0]} has no operation for --{given}", "add another role, or leave it out")
        acls += found
    return sorted({one._replace(deny=arguments.deny) for one in acls})


def _print_acls(client: Client, arguments: argparse.Namespace, acls: Sequence[Acl]) -> None:
    if arguments.output == "json":
        print_json([one._asdict() for one in acls])
        return
    shown = labels_of(client, (one.principal for one in acls), arguments.timeout)
    rows = [
        [shown[principal], "deny" if deny else "allow", operation, kind, name + WILDCARD * prefixed]
        for principal, operation, kind, name, prefixed, deny in acls
    ]
    print_table(["PRINCIPAL", "PERMISSION", "OPERATION", "RESOURCE", "NAME"], rows)
    try:
        enabled = client.acls.enabled(timeout=arguments.timeout)
    except AuthenticationFailed:  # a login was given, but the cluster has no users yet
        enabled = False
    if not enabled:
        note("permissions are off, so ACLs have no effect yet: see quorumlog acl enable")


def _add(client: Client, arguments: argparse.Namespace) -> None:
    acls = _acls(arguments)
    if not (arguments.deny or _resources(arguments)):
        everything = "--any '*'" + " --cluster" * any(one.resource_type == "cluster" for one in acls)
        hint = f"name them, such as --topic orders or --any 'shop.*'; for everything, pass {everything}"
        raise UsageError("--role needs the resources that it is for", hint)
    perform(client, arguments, add_acls, acls)
    _print_acls(client, arguments, acls)
    if arguments.dry_run:
        note("dry run: these would be added")


def _remove(client: Client, arguments: argparse.Namespace) -> None:
    change = perform(client, arguments, remove_acls, _acls(arguments)).value
    if not (change.acls or change.changed):
        raise CommandFailed("no such ACL exists, so nothing was removed", "see quorumlog acl list")
    _print_acls(client, arguments, change.acls)
    if arguments.dry_run:
        note("dry run: these would be removed")


def _list_acls(client: Client, arguments: argparse.Namespace) -> None:
    acls, wanted = client.acls.list(timeout=arguments.timeout), arguments.principal
    wanted = wanted and wanted.removeprefix("User:")
    _print_acls(client, arguments, [one for one in acls if wanted is None or one.principal in (wanted, WILDCARD)])
    if arguments.output != "json" and user_grants.grants_of(client, arguments, wanted):
        note("RabbitMQ's tags and patterns apply too: see quorumlog user permissions")


def _status(client: Client, arguments: argparse.Namespace) -> None:
    me = client.acls._who_am_i(timeout=arguments.timeout)
    enabled, principal, token = me.enabled, me.principal or None, {}
    text = (
        f"permissions are {'on' if enabled else 'off'}; you are {labelled(principal or 'anonymous', me.display_name)}"
    )
    if me.expires_ms:
        expires = datetime.fromtimestamp(me.expires_ms // 1000, UTC).isoformat()
        token = {"groups": list(me.groups), "expires": expires, "display_name": me.display_name or None}
        text += f"; your groups: {', '.join(me.groups) or 'none'}; your token expires at {expires}"
    _report(arguments, text, enabled=enabled, principal=principal, **token)


def _enable(client: Client, arguments: argparse.Namespace) -> None:
    name, timeout, login, path = arguments.admin, arguments.timeout, COMMAND_LINE.get(), arguments.new_password_file
    if arguments.certificate and (principal := client.acls.whoami(timeout=timeout)) != name:
        message = f"you are {principal or 'anonymous'}, not {name}, and could be locked out"
        hint = "pass --tls with the administrator's certificate; nodes ignore it without tls_client_certificates"
        raise CommandFailed(message, hint)
    if not (arguments.dry_run or arguments.certificate) and name not in client.users.list(timeout=timeout):
        if isinstance(login, Credentials) and login.user == name and not path:
            password = login.password
            if not (arguments.login_file or password_from_environment()):  # a typo would lock the operator out
                confirm_password(password)
        else:
            password = new_password(name, path)
        client.users.create(name, password, if_not_exists=True, timeout=timeout)
    if preview := perform(client, arguments, switch_permissions, name).value:
        _print_switch(arguments, preview, f"make {name} an administrator, and allow others only what", enabled=True)
    else:
        _report(arguments, f"permissions are on; {name} is an administrator", enabled=True, admin=name)


def _print_switch(arguments: argparse.Namespace, preview: SwitchPreview, effect: str, *, enabled: bool) -> None:
    text = f"{effect} {_counted_rules(preview.rules)} say; permissions are {'on' if preview.is_enabled else 'off'} now"
    report_dry_run(arguments, text, enabled=enabled, **asdict(preview.rules))


def _disable(client: Client, arguments: argparse.Namespace) -> None:
    if preview := perform(client, arguments, switch_permissions, None).value:
        _print_switch(arguments, preview, "let every client do everything, whatever", enabled=False)
    else:
        _report(arguments, "permissions are off: every client may do everything", enabled=False)
