"""Lists what programs can depend on: names, parameters, commands, flags, settings and protobuf fields.

It works with release 0.1 too, which is how surface-0.1.txt was made. Each line is `owner: fact fact ...`.
"""

import argparse
import asyncio
import dataclasses
import enum
import importlib
import inspect
import pkgutil
import sys
from importlib.metadata import entry_points

import quorumlog
import quorumlog.proto
from quorumlog.cli import program
from quorumlog.node.commands import NodeConfig
from quorumlog.node.metadata.configs import CONFIGS
from quorumlog.proto import client_pb2, internal_pb2, peer_pb2

MODULES = ("", ".aio", ".sync", ".errors", ".records", ".futures", ".descriptions", ".waiting", ".raft")
MADE_BY_THE_CLIENT = {"Consumer", "Producer", "Connecting", "SendFuture", "BulkFuture", "BatchCompletion"}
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
        if name not in PROTOCOLS and inspect.isroutine(method := getattr(cls, name)):
            yield f"{path}.{name}()", parameters(method)


def python_names():
    protos = [f".proto.{one.name}" for one in pkgutil.iter_modules(quorumlog.proto.__path__) if "_pb2" not in one.name]
    for suffix in (*MODULES, *protos):
        module = importlib.import_module(f"quorumlog{suffix}")
        names = getattr(module, "__all__", None) or [
            name
            for name, value in vars(module).items()
            if name[0] != "_" and getattr(value, "__module__", None) == module.__name__
        ]
        yield module.__name__, sorted(names)
        for name in sorted(names):
            value, path = getattr(module, name), f"{module.__name__}.{name}"
            if suffix and getattr(quorumlog, name, None) is value:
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
        parts = ("topics", "groups", "cluster")
        return [line for part in parts for line in members(f"{path}.{part}", type(getattr(client, part)))]

    async def of_aio():
        async with quorumlog.aio.connect(bootstrap) as client:
            return of("quorumlog.aio.Client", client)

    with quorumlog.connect(bootstrap) as client:
        return of("quorumlog.Client", client) + asyncio.run(of_aio())


def flags(path, parser):
    facts, position = [], 0
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            facts += action.choices
            for name, command in action.choices.items():
                yield from flags(f"{path} {name}", command)
            continue
        position += not action.option_strings
        for name in action.option_strings or [f"argument{position}"]:
            facts += [name, *(f"{name}={choice}" for choice in action.choices or ())]
        if action.required:
            facts.append(f"{(action.option_strings or [name])[0]}!")
    yield path, facts


def commands():
    points = {point.name: point for point in entry_points(group="quorumlog.commands")}
    yield from flags("$ quorumlog", program._parser(points))
    for name, point in sorted(points.items()):
        parser = argparse.ArgumentParser()
        point.load()(parser)
        yield from flags(f"$ quorumlog {name}", parser)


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
    for file in (client_pb2.DESCRIPTOR, peer_pb2.DESCRIPTOR, internal_pb2.DESCRIPTOR):
        yield from protobuf_types(file, file.message_types_by_name.values())
        for service in file.services_by_name.values():
            yield service.full_name, [f"{m.name}({m.input_type.name}){m.output_type.name}" for m in service.methods]


def surface(bootstrap):
    """The facts by owner. Some classes are only reached through a client, so a node must run at `bootstrap`."""
    lines = [*python_names(), *admin_objects(bootstrap), *commands(), *protobuf()]
    lines += [("node settings", [field.name for field in dataclasses.fields(NodeConfig)]), ("topic configs", CONFIGS)]
    return {owner: list(facts) for owner, facts in lines}


if __name__ == "__main__":
    for owner, facts in sorted(surface(sys.argv[1]).items()):
        print(f"{owner}:", *facts)
