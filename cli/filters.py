"""The filter flags of the commands that search messages."""

import argparse
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from quorumlog.aio.queueing.scan import WITHHELD
from quorumlog.cli.errors import UsageError
from quorumlog.cli.output import Progress, note
from quorumlog.cli.schema.access import REGISTRY_VARIABLE, registry_url, schemas_by_id
from quorumlog.core.filters import PARTS
from quorumlog.records import ScanProgress
from quorumlog.schemas.reading import Reader
from quorumlog.tools.notation.text import counted


def add_filter(parser: argparse.ArgumentParser) -> None:
    """Add `--key`, `--header`, `--field`, `--text` and `--schema-registry`."""
    group = parser.add_argument_group("filter")
    for name, metavar, what in (
        ("key", "KEY", "only messages with this key"),
        ("header", "NAME[=VALUE]", "with this header; also !=, <, <=, >, >=; repeatable"),
        ("field", "A.B[=VALUE]", "with this field in a JSON value; also !=, <, <=, >, >=; repeatable"),
        ("text", "TEXT", "with this text in key, value, headers or error; repeatable"),
    ):
        group.add_argument(f"--{name}", dest=f"filter_{name}", action="append", metavar=metavar, help=what)
    what = f"decode Avro and Protobuf; without URL, ${REGISTRY_VARIABLE}, else the cluster's own registry"
    group.add_argument("--schema-registry", dest="filter_registry", nargs="?", const=True, metavar="URL", help=what)


def filter_parts(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the given flags, as keyword arguments for `Filter` and for the client's methods."""
    parts = {name: given for name in PARTS if (given := getattr(arguments, f"filter_{name}")) is not None}
    if "key" in parts:
        parts["key"], *others = set(parts["key"])
        if others:
            raise UsageError("a message has one key, so none can match two --key", "run the command for each key")
    return parts


def reader_of(arguments: argparse.Namespace) -> Reader:
    """Return the filter with its schema registry."""
    given = arguments.filter_registry
    schemas = None if given is None else schemas_by_id(arguments, registry_url(given))
    return Reader(schemas, "--schema-registry", **filter_parts(arguments))


@contextmanager
def searching(arguments: argparse.Namespace, reader: Reader | None = None) -> Iterator[dict[str, Any]]:
    """Give the filter, timeout and `progress` for a method of the client, and report on standard error."""
    line, reader, last = Progress(), reader or reader_of(arguments), ScanProgress(0, 0, 0)

    def show(progress: ScanProgress) -> None:
        nonlocal last
        last = progress
        line.show(f"{progress.scanned:,} messages read, {progress.matched:,} match")

    decoders = {"decode": reader.decode, "decode_key": reader.decode_key}
    try:
        yield {"progress": show, "timeout": arguments.timeout, **decoders, **filter_parts(arguments)}
    finally:
        line.clear()
    note_unreadable(last.unreadable)
    if last.withheld:
        note(f"left out: {WITHHELD}")
    if reader.problem:
        note(reader.problem)


def note_unreadable(count: int) -> None:
    """Say that a search may have missed messages."""
    if count:
        note(f"{counted(count, 'value')} could not be read, and did not match")
