"""`quorumlog amqp`: lists what AMQP clients have declared, and manages virtual hosts and policies."""

import argparse
import json
from dataclasses import asdict, fields
from functools import partial

from quorumlog.aio.managing.amqp import AmqpBinding, AmqpExchange, AmqpPolicy, AmqpQueue
from quorumlog.cli.arguments import add_common, open_client
from quorumlog.cli.commands import definitions
from quorumlog.cli.errors import UsageError
from quorumlog.cli.losses import add_guard, report_losses
from quorumlog.cli.operating import perform
from quorumlog.cli.output import Cell, print_json, print_table
from quorumlog.cli.people import labels_of
from quorumlog.common.amqp.arguments import APPLY_TO, QUEUE_TYPES
from quorumlog.common.text import printable
from quorumlog.proto.amqp_headers import to_json
from quorumlog.tools.notation.descriptions import periods_text
from quorumlog.tools.operations.amqp import delete_exchange, delete_policy, delete_vhost, set_policy
from quorumlog.tools.operations.previews import Preview

_LISTED = {"exchanges": AmqpExchange, "queues": AmqpQueue, "bindings": AmqpBinding, "policies": AmqpPolicy}
_COLUMNS = {
    kind: [one.name for one in fields(row) if one.name != "declared_arguments"] for kind, row in _LISTED.items()
}
_EXAMPLE = """'{"max-length": 10000}'"""


def amqp(parser: argparse.ArgumentParser) -> None:
    """List AMQP exchanges, queues and bindings, and manage virtual hosts and policies."""
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    def add(name: str, what: str, run: object) -> argparse.ArgumentParser:
        one = commands.add_parser(name, help=what, description=f"{what.capitalize()}.")
        add_common(one)
        one.set_defaults(run=run)
        return one

    for kind in _COLUMNS:
        add(kind, f"list the {kind}", partial(_list, kind)).add_argument("--vhost", help="only of this virtual host")
    add("vhosts", "list the virtual hosts", _vhosts)
    creating = add("create-vhost", "create a virtual host", _create_vhost)
    deleting = add("delete-vhost", "delete a virtual host that has no queues", _delete_vhost)
    for one in creating, deleting:
        one.add_argument("name", help="name of the virtual host")
    creating.add_argument("--default-queue-type", choices=QUEUE_TYPES, help="for new queues that name no type")
    add_guard(deleting)
    exchange = add("delete-exchange", "delete an exchange with its bindings", _delete_exchange)
    exchange.add_argument("name", help="name of the exchange")
    exchange.add_argument("--vhost", default="/", help="its virtual host (default: /)")
    add_guard(exchange)
    definitions.add_import_options(add("import", "add the contents of a definitions.json", definitions.run_import))
    definitions.add_export_options(add("export", "write a definitions.json", definitions.run_export))
    setting = add("set-policy", "add or replace a policy, which changes existing queues too", _set_policy)
    for one in setting, add("delete-policy", "delete a policy", _delete_policy):
        one.add_argument("name", help="name of the policy")
        one.add_argument("--vhost", default="/", help="its virtual host (default: /)")
        add_guard(one)
    setting.add_argument("pattern", help="regular expression that is searched for in names")
    setting.add_argument("definition", help=f"a JSON object, such as {_EXAMPLE}")
    setting.add_argument("--apply-to", choices=APPLY_TO, default="all", help="what it is for (default: all)")
    setting.add_argument("--priority", type=int, default=0, help="only the highest match applies (default: 0)")


def _list(kind: str, arguments: argparse.Namespace) -> int:
    with open_client(arguments) as client:
        topology = client.amqp.describe(timeout=arguments.timeout)
        listed = [one for one in getattr(topology, kind) if arguments.vhost in (None, one.vhost)]
        owners = labels_of(client, (one.owner for one in listed if one.owner), arguments.timeout)
    if arguments.vhost not in (None, *topology.vhosts):
        raise UsageError(f"virtual host {arguments.vhost!r} does not exist", "list them: quorumlog amqp vhosts")
    if arguments.output == "json":
        print(to_json([asdict(one) | ({"owner": one.owner} if owners else {}) for one in listed]))
    else:
        rows = [asdict(one) | {"owner": owners.get(one.owner)} for one in listed]
        columns = _COLUMNS[kind] + (["owner"] if owners else [])
        header = [column.upper().replace("_", "-") for column in columns]
        print_table(header, [[_cell(row[column]) for column in columns] for row in rows])
    return 0


def _cell(value: Cell | dict[str, object]) -> Cell:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return (to_json(value) if value else None) if isinstance(value, dict) else value


def _set_policy(arguments: argparse.Namespace) -> int:
    name = arguments.name
    hint = f"give one such as {_EXAMPLE}"
    try:
        definition = json.loads(arguments.definition)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"the definition is not a JSON object: {error}", hint) from None
    if not isinstance(definition, dict):
        raise UsageError("the definition is not a JSON object", hint)
    if abs(arguments.priority) >= 2**63:
        raise UsageError("the priority is out of range", "give a 64-bit integer")
    policy = AmqpPolicy(
        vhost=arguments.vhost,
        name=name,
        pattern=arguments.pattern,
        apply_to=arguments.apply_to,
        priority=arguments.priority,
        definition=definition,
    )
    with open_client(arguments) as client:
        result = perform(client, arguments, set_policy, policy)
    queues = result.value.queues
    exchanges = result.value.exchanges
    if arguments.dry_run:
        report_losses(arguments, result.preview, {"set": name}, f"would set policy {name}{periods_text(definition)}")
    elif arguments.output == "json":
        print_json({"set": name, "queues": queues, "exchanges": exchanges})
    else:
        reach = f"queues: {len(queues)}, exchanges: {len(exchanges)}"
        print(f"set policy {printable(name)} ({reach}){periods_text(definition)}")
    return 0


def _delete_policy(arguments: argparse.Namespace) -> int:
    name = arguments.name
    vhost = arguments.vhost
    with open_client(arguments) as client:
        result = perform(client, arguments, delete_policy, vhost, name)
    if not result.value:
        raise UsageError(f"virtual host {vhost!r} has no policy {name!r}", "list them: quorumlog amqp policies")
    return _report_deleted(arguments, result.preview, "policy")


def _delete_exchange(arguments: argparse.Namespace) -> int:
    name = arguments.name
    vhost = arguments.vhost
    with open_client(arguments) as client:
        result = perform(client, arguments, delete_exchange, vhost, name)
    if not result.value:
        raise UsageError(f"virtual host {vhost!r} has no exchange {name!r}", "list them: quorumlog amqp exchanges")
    return _report_deleted(arguments, result.preview, "exchange")


def _report_deleted(arguments: argparse.Namespace, preview: Preview | None, kind: str) -> int:
    verb = "would delete" if arguments.dry_run else "deleted"
    report_losses(arguments, preview, {"deleted": arguments.name}, f"{verb} {kind} {arguments.name}")
    return 0


def _vhosts(arguments: argparse.Namespace) -> int:
    with open_client(arguments) as client:
        names = client.amqp.describe(timeout=arguments.timeout).vhosts
    if arguments.output == "json":
        print_json(names)
    else:
        print_table(["VHOST"], [[name] for name in names])
    return 0


def _create_vhost(arguments: argparse.Namespace) -> int:
    with open_client(arguments) as client:
        kind = arguments.default_queue_type
        client.amqp.create_vhost(arguments.name, default_queue_type=kind, timeout=arguments.timeout)
    if arguments.output == "json":
        print_json({"created": arguments.name})
    else:
        print(f"created virtual host {printable(arguments.name)}")
    return 0


def _delete_vhost(arguments: argparse.Namespace) -> int:
    with open_client(arguments) as client:
        result = perform(client, arguments, delete_vhost, arguments.name)
    if result.value:
        return _report_deleted(arguments, result.preview, "virtual host")
    fields = {"deleted": arguments.name, "existed": False}
    report_losses(arguments, result.preview, fields, f"virtual host {arguments.name} does not exist")
    return 0
