"""The arguments that name an archive and its cluster, which all subcommands take."""

import argparse
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from quorumlog.archive.location import open_store, parse_location
from quorumlog.archive.store import Store
from quorumlog.cli.arguments import add_bootstrap, argument_type, duration, open_cluster
from quorumlog.proto.names import check_topic_name
from quorumlog.tools.archiver.source import Source


def _topic_name(text: str) -> str:
    check_topic_name(text)
    return text


topic_name = argument_type(_topic_name)
"""A topic's name becomes part of a path, so it is checked before anything is read."""


def add_place(parser: argparse.ArgumentParser) -> None:
    """Add the archive's place as the first positional argument."""
    parser.add_argument(
        "place",
        type=argument_type(parse_location),
        help="a folder, or s3://BUCKET/PREFIX with the keys in the AWS_* variables",
    )


def add_connection(parser: argparse.ArgumentParser) -> None:
    """Add the options that reach the cluster, and `--timeout`."""
    add_bootstrap(parser)
    parser.add_argument(
        "--timeout",
        type=duration,
        default=30.0,
        metavar="DURATION",
        help="for each request to the cluster or the store (default 30s)",
    )


def store_of(arguments: argparse.Namespace) -> Store:
    """The store that the arguments name."""
    return open_store(arguments.place, timeout=arguments.timeout)


@asynccontextmanager
async def open_source(arguments: argparse.Namespace) -> AsyncIterator[Source]:
    """Connect to the cluster that the arguments name."""
    async with open_cluster(arguments) as cluster:
        yield Source(cluster, arguments.timeout)
