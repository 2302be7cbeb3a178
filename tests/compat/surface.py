"""Lists what programs can depend on, in any version: `python -m tests.compat.surface ADDRESSES`.

Each line is `owner: fact fact ...`. A node must run on the recorded data, at ADDRESSES (JSON, by listener).
documented.py picks from these lines what a release's manual shows.
"""

import argparse
import asyncio
import dataclasses
import enum
import importlib
import importlib.util
import inspect
import itertools
import json
import re
import sys
from importlib.metadata import entry_points
from pathlib import Path
from unittest import mock

import quorumlog
from quorumlog.aio.telemetry import otel_instruments
from quorumlog.cli import program
from quorumlog.console import app
from quorumlog.console.rabbitmq.routes import ROUTES
from quorumlog.console.registry import routes as registry
from quorumlog.node.commands import NodeConfig
from quorumlog.node.metadata.configs import CONFIGS
from quorumlog.node.setup.host import main as host
from quorumlog.node.telemetry.metrics import Metric
from tests.compat.responses import responses
from tests.compat.sample_data import LOGIN

MODULES = ("", ".aio", ".sync", ".codecs", ".testing", ".sql", ".aio.sql", ".celery")
PROTOBUF_APIS = ("client", "messaging", "activity", "backup", "mirror", "mqtt_admin")
PROGRAMS = ("quorumlog", "quorumlog.chaos.sim")
MADE_BY_THE_CLIENT = {"Consumer", "Producer", "Connecting", "SendFuture", "BulkFuture", "BatchCompletion"}
MADE_BY_THE_CLIENT |= {
    "Checker",
    "HalfMessage",
    "Job",
    "Schedules",
    "SettleFuture",
    "Table",
    "Transaction",
    "Transactions",
    "Worker",
}
ADMIN_OBJECTS = (
    "topics",
    "groups",
    "cluster",
    "queues",
    "schedules",
    "transactions",
    "amqp",
    "users",
    "acls",
    "quotas",
    "limits",
    "activity",
    "mqtt",
)
PROTOCOLS = {f"__{name}__" for name in ("enter", "exit", "aenter", "aexit", "iter", "aiter", "next", "anext", "await")}


def parameters(function):
    """`0:name` is a position, `name` a keyword, and `name!` says that it is required."""
    yield "async" if inspect.iscoroutinefunction(function) else "def"
    given = [one for one in inspect.signature(function).parameters.values() if one.name != "self"]
    for position, one in enumerate(given):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            yield "*" if one.kind is one.VAR_POSITIONAL else "**"
            continue
        yield one.name
        if one.kind is not one.KEYWORD_ONLY:
            yield f"{position}:{one.name}"
        if one.default is one.empty:
            yield f"{one.name}!"


def is_ours(value):
    return (getattr(value, "__module__", None) or "").startswith("quorumlog")


def members(path, cls):
    ours = [base for base in cls.__mro__ if is_ours(base)]
    names = sorted({name for base in ours for name in vars(base) if name[0] != "_" or name in PROTOCOLS})
    bases = [f"is:{base.__name__}" for base in cls.__mro__[1:-2]] if issubclass(cls, Exception) else []
    yield path, names + bases
    for name in names:
        if name not in PROTOCOLS and inspect.isroutine(method := getattr(cls, name)) and callable(method):
            yield f"{path}.{name}()", parameters(method)


def python_names():
    for module in (importlib.import_module(f"quorumlog{suffix}") for suffix in MODULES):
        names = getattr(module, "__all__", None) or [
            name
            for name, value in vars(module).items()
            if name[0] != "_" and getattr(value, "__module__", None) == module.__name__
        ]
        yield module.__name__, sorted(names)
        for name in sorted(names):
            value, path = getattr(module, name), f"{module.__name__}.{name}"
            if module is not quorumlog and getattr(quorumlog, name, None) is value:
                continue
            if inspect.isfunction(value):
                yield f"{path}()", parameters(value)
            elif inspect.isclass(value) and is_ours(value):
                yield from members(path, value)
                has_constructor = is_ours(value.__init__) or hasattr(value, "_fields")
                if has_constructor and name not in MADE_BY_THE_CLIENT and not issubclass(value, enum.Enum):
                    yield f"{path}()", parameters(value)


def admin_objects(bootstrap):
    def of(path, client):
        parts = [part for part in ADMIN_OBJECTS if hasattr(client, part)]
        return [line for part in parts for line in members(f"{path}.{part}", type(getattr(client, part)))]

    async def of_aio():
        async with quorumlog.aio.connect(bootstrap, **LOGIN) as client:
            return of("quorumlog.aio.Client", client)

    with quorumlog.connect(bootstrap, **LOGIN) as client:
        return of("quorumlog.Client", client) + asyncio.run(of_aio())


def flags(path, parser):
    facts, position = [], 0
    for action in parser._actions:
        if action.help is argparse.SUPPRESS:
            continue
        if isinstance(action, argparse._SubParsersAction):
            facts += action.choices
            for name, command in action.choices.items():
                yield from flags(f"{path} {name}", command)
            continue
        position += not action.option_strings
        for name in action.option_strings or [f"argument{position}"]:
            facts += [name, *(f"{name}={choice}" for choice in action.choices or ())]
        if action.required and action.nargs != argparse.REMAINDER:  # which also matches nothing
            facts.append(f"{(action.option_strings or [name])[0]}!")
    yield path, facts


def commands():
    points = {point.name: point for point in entry_points(group="quorumlog.commands")}
    yield from flags("$ quorumlog", program._parser(points))
    for name, point in sorted(points.items()):
        parser = argparse.ArgumentParser()
        point.load()(parser)
        yield from flags(f"$ quorumlog {name}", parser)
    yield from flags("$ quorumlog-host", host._parser())
    yield from flags("$ HOST.pyz", host._bundle_parser(Path("HOST.pyz")))


def field_of(field):
    kind = field.message_type or field.enum_type
    return f"{field.name}={field.number}:{kind.name if kind else field.type}{'[]' * field.is_repeated}"


def protobuf_types(scope, messages):
    for one in scope.enum_types_by_name.values():
        yield one.full_name, [f"{value.name}={value.number}" for value in one.values]
    for message in messages:
        yield message.full_name, map(field_of, message.fields)
        yield from protobuf_types(message, message.nested_types)


def protobuf():
    for module in (importlib.import_module(f"quorumlog.proto.{name}_pb2") for name in PROTOBUF_APIS):
        file = module.DESCRIPTOR
        yield module.__name__, [*file.message_types_by_name, *file.enum_types_by_name]
        yield from protobuf_types(file, file.message_types_by_name.values())
        for service in file.services_by_name.values():
            yield service.full_name, [f"{m.name}({m.input_type.name}){m.output_type.name}" for m in service.methods]


def settings():
    yield "node settings", [field.name for field in dataclasses.fields(NodeConfig)]
    yield "topic configs", CONFIGS


def metrics():
    for one in Metric:
        yield f"metric {one.title}", [f"kind={one.kind}", f"unit={one.unit}", *one.labels]
    meter = mock.Mock()
    otel_instruments.Counts(meter)
    for method, arguments, _ in meter.method_calls:
        yield f"metric {arguments[0]}", [f"kind={method.rpartition('_')[2]}"]


def programs():
    yield "python -m", [name for name in PROGRAMS if importlib.util.find_spec(f"{name}.__main__")]
    for point in entry_points(group="pytest11"):
        if point.module.startswith("quorumlog."):
            yield f"pytest -p {point.name}", [name for name in vars(point.load()) if name.startswith("quorumlog_")]


def console_routes():
    for one in app.API:
        yield f"route {one.method} {re.sub('{.*?}', '*', one.path)}", one.parameters.split()


def management_routes():
    for paths, methods in ROUTES.items():
        yield from ((f"management route {path}", methods) for path in paths.split())


def registry_routes():
    for segments, methods in registry.ROUTES._patterns:
        yield f"registry route {'/'.join(segments) or '/'}", methods


def surface(addresses):
    """The facts by owner."""
    parts = (python_names(), admin_objects(addresses["client"]), commands(), protobuf(), settings(), metrics())
    found = {}
    routes = (console_routes(), management_routes(), registry_routes())
    for owner, facts in itertools.chain(*parts, programs(), *routes, responses(addresses)):
        found.setdefault(owner, {}).update(dict.fromkeys(facts))
    return found


if __name__ == "__main__":
    for owner, facts in sorted(surface(json.loads(sys.argv[1])).items()):
        print(f"{owner}:", *facts)
