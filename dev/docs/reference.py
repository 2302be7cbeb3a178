"""Generates the pages of docs/reference from the code."""

import argparse
import inspect
from dataclasses import MISSING
from importlib.metadata import entry_points

from dev.docs import api_reference
from dev.docs.markdown import NOTICE, escape, table
from quorumlog import errors
from quorumlog.aio.token_sources import VARIABLES
from quorumlog.cli import program
from quorumlog.cli.examples import examples_section
from quorumlog.cli.login import TOKEN_OPTIONS
from quorumlog.node.config.explain import as_toml
from quorumlog.node.config.fields import FIELDS, Setting, setting_of
from quorumlog.node.metadata.configs import CONFIGS
from quorumlog.node.telemetry.metrics import Metric
from quorumlog.proto.errors import ERRORS, make_error

CONNECTION_OPTIONS = {"--bootstrap", "--tls", "--user", "--password-file", "--insecure"}
UNITS = {"s": "seconds", "By": "bytes"}


def pages():
    """The text of each page, by file name."""
    parts = {
        "api": api_reference.page(),
        "cli": cli(),
        "configuration": configuration(),
        "errors": error_codes(),
        "metrics": metrics(),
    }
    return {f"{name}.md": "\n\n".join(filter(None, [NOTICE, *blocks])) + "\n" for name, blocks in parts.items()}


def cli():
    plugins = {point.name: point for point in entry_points(group=program.GROUP)}
    root = program._parser(plugins)
    yield "# Command reference"
    yield escape(root.epilog)
    commands = list(subcommands(root))
    yield table(["Command", "Purpose"], [(f"[{name}](#quorumlog-{name})", about) for name, about, _ in commands])
    common = common_rows(root)
    yield "## Common options"
    yield "Each command's section says which of these it takes. *Connection* stands for `-b` to `--insecure`."
    yield table(["Argument", "Meaning"], common.values())
    yield "Every command that takes `--user` takes these options for [single sign-on](../security/single-sign-on.md):"
    rows = [(f"`--{name} {value}`", f"`{VARIABLES[name]}`", about) for name, (value, about) in TOKEN_OPTIONS.items()]
    yield table(["Argument", "Variable", "Meaning"], rows)
    for name, about, parser in commands:
        if name in plugins:
            plugins[name].load()(parser)
        yield from describe_command(["quorumlog", name], about, parser, common)


def common_rows(root):
    """The rows of a command that has no options of its own."""
    parser = root
    for word in "cluster", "status":
        [parser] = [child for name, _, child in subcommands(parser) if name == word]
    return argument_rows(parser)


def argument_rows(parser):
    """By each argument's last name. Not from format_help(), whose layout depends on the terminal and on Python."""
    hidden = (argparse._HelpAction, argparse._SubParsersAction)
    actions = [one for one in parser._actions if not isinstance(one, hidden) and one.help != argparse.SUPPRESS]
    actions = [one for one in actions if one.dest.removeprefix("login_") not in TOKEN_OPTIONS]
    actions.sort(key=lambda one: bool(one.option_strings))
    return {(one.option_strings or [one.dest])[-1]: (usage(one), (one.help or "") % vars(one)) for one in actions}


def subcommands(parser):
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            summaries = {choice.dest: choice.help for choice in action._choices_actions}
            yield from ((name, summaries.get(name, ""), child) for name, child in action.choices.items())


def describe_command(words, about, parser, common):
    yield f"{'#' * len(words)} `{' '.join(words)}`"
    yield escape(parser.description or about)
    rows = argument_rows(parser)
    shared = [name for name, row in rows.items() if common.get(name) == row]
    yield table(["Argument", "Meaning"], [row for name, row in rows.items() if name not in shared])
    names = [f"`{name}`" for name in shared]
    if CONNECTION_OPTIONS.issubset(shared):
        names = ["connection", *(f"`{name}`" for name in shared if name not in CONNECTION_OPTIONS)]
    if names:
        yield f"[Common options](#common-options): {', '.join(names)}"
    if not any(subcommands(parser)) and (examples := examples_section(" ".join(words))):
        yield f"```text{examples}```"
    if parser.epilog:
        yield f"```text\n{parser.epilog.strip()}\n```" if "\n" in parser.epilog else escape(parser.epilog)
    for name, summary, child in subcommands(parser):
        yield from describe_command([*words, name], summary, child, common)


def usage(action):
    value = action.metavar or (
        "{" + ",".join(map(str, action.choices)) + "}" if action.choices else action.dest.upper()
    )
    value = {0: "", "?": f"[{value}]", "*": f"[{value} ...]", "+": f"{value} ..."}.get(action.nargs, value)
    text = f"{', '.join(action.option_strings)} {value}".strip()
    return f"`{text}`" + (" (required)" if action.required and action.option_strings else "")


MAIN_SETTINGS = (
    "node_id",
    "data",
    "client_address",
    "peer_address",
    "tls",
    "login_required",
    "rack",
    "memory_bytes",
    "http_address",
    "console_address",
    "kafka_address",
    "amqp_address",
)


def configuration():
    yield "# Configuration reference"
    yield "## Node settings"
    yield (
        "Set these in `node.toml`. An environment variable overrides the file: `QUORUMLOG_RACK` for `rack`, and so on. "
        "Changes need a restart unless noted. `quorumlog config explain NAME` prints one setting."
    )
    others = [name for name in FIELDS if name not in MAIN_SETTINGS]
    tuning = [name for name in others if setting_of(FIELDS[name]).between]
    features = [name for name in others if name not in tuning]
    for title, names in ("Main settings", MAIN_SETTINGS), ("Further options", features), ("Limits and tuning", tuning):
        yield f"### {title}"
        yield table(["Setting", "Default", "Meaning"], [node_setting(FIELDS[name]) for name in names])
    yield "## Topic settings"
    yield "Set these with `-c NAME=VALUE` in `quorumlog topic create` or `quorumlog topic alter`."
    yield table(["Setting", "Default", "Meaning"], [topic_setting(row) for row in CONFIGS.values()])


def node_setting(field):
    setting = setting_of(field)
    facts = {
        "Range": setting.allowed,
        "Example": setting.example and f"`{setting.example}`",
        "Changes": setting.changes != Setting("").changes and setting.changes,
    }
    if field.default is MISSING:
        default = "required"
    else:
        default = "not set" if field.default in ("", (), None) else f"`{as_toml(field.default)}`"
    notes = (f"{label}: {fact}." for label, fact in facts.items() if fact)
    return f"`{field.name}`", default, " ".join([setting.about, *notes])


def topic_setting(row):
    def shown(value):
        return f"`{value}`" if value != "" else "empty"

    values = f" Values: {', '.join(map(shown, row.choices))}." if row.choices else ""
    maximum = f" At most {row.maximum:,}." if row.maximum < 2**63 - 1 else ""
    return f"`{row.name}`", shown(row.default), row.help + values + maximum


def metrics():
    yield "# Metric reference"
    yield "[Telemetry](../monitoring/telemetry.md#metrics) tells how to collect these, and lists those of clients."
    rows = [
        (
            f"`{one.title}`",
            one.kind,
            UNITS.get(one.unit, ""),
            ", ".join(f"`{name}`" for name in one.labels),
            one.meaning,
        )
        for one in sorted(Metric, key=lambda one: one.title)
    ]
    yield table(["Metric", "Kind", "Unit", "Labels", "Meaning"], rows)


def error_codes():
    yield "# Error reference"
    yield "## Python exceptions"
    yield (
        "Each has `message`, `hint`, `code`, `retriable` and [`outcome`](../start/concepts.md#when-a-write-fails). "
        "The code is `CLIENT` for an error that did not come from a node."
    )
    classes = [one for one in api_reference.exports() if inspect.isclass(one) and issubclass(one, BaseException)]
    yield table(["Exception", "Base classes", "Meaning"], [exception(cls) for cls in classes])
    yield "## Error codes"
    yield "These are the defaults. Each error carries its own flag, outcome and hint, which take precedence."
    header = ["Code", "Exception", "gRPC status", "Retriable", "Outcome", "Hint"]
    yield table(header, [error_code(kind) for code, kind in sorted(ERRORS.items()) if code])


def exception(cls):
    bases = ", ".join(f"`{base.__name__}`" for base in cls.__bases__)
    return f"`{cls.__name__}`", bases, inspect.getdoc(cls).partition("\n\n")[0]


def error_code(kind):
    error = errors.from_wire(make_error(kind.code, ""))
    return (
        f"`{kind.name}` ({kind.code})",
        f"`{type(error).__name__}`",
        kind.grpc_status,
        "yes" if kind.retriable else "no",
        error.outcome.value,
        kind.hint,
    )
