"""`quorumlog lookup`: prints the latest values of keys."""

import argparse
import os
import sys

from quorumlog.cli.arguments import add_common, whole_32, with_client
from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.formats import FORMAT_HELP, formatter, record_json
from quorumlog.cli.output import note_ignored
from quorumlog.common.text import first_few
from quorumlog.sync import Client

NAMED_KEYS_MAX = 10


def lookup(parser: argparse.ArgumentParser) -> None:
    """Print the latest values of keys of a compacted topic."""
    parser.add_argument("topic", help="a compacted topic")
    parser.add_argument("keys", nargs="+", metavar="key", help="up to 1000 keys; the exit code is 1 if one is absent")
    parser.add_argument("-p", "--partition", type=whole_32, help="look only in this partition (default: in all)")
    parser.add_argument("--format", default="%v", metavar="FORMAT", help=FORMAT_HELP)
    parser.add_argument("--raw", action="store_true", help="do not escape control characters on a terminal")
    add_common(parser)
    parser.set_defaults(run=with_client(_print_records))


def _print_records(client: Client, arguments: argparse.Namespace) -> None:
    render = formatter(arguments.format, escape=sys.stdout.isatty() and not arguments.raw)
    if arguments.output == "json":
        render = record_json
        if arguments.format != "%v" or arguments.raw:
            note_ignored("--raw" if arguments.raw else "--format", "with --output json")
    keys = map(os.fsencode, arguments.keys)
    records = client.lookup(arguments.topic, keys, partition=arguments.partition, timeout=arguments.timeout)
    sys.stdout.buffer.write(b"".join(render(record) for record in records if record is not None))
    sys.stdout.buffer.flush()
    if absent := [repr(key) for key, record in zip(arguments.keys, records, strict=True) if record is None]:
        raise CommandFailed(f"topic {arguments.topic!r} has no value for {first_few(absent, NAMED_KEYS_MAX)}")
