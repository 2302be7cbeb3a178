"""The option `--archive` of `consume` and `group reset`."""

import argparse

from quorumlog.archive.location import parse_location
from quorumlog.cli.arguments import argument_type
from quorumlog.cli.output import note
from quorumlog.sync import Client
from quorumlog.tools.operations.offsets import archived_notes


def add_archive_option(parser: argparse.ArgumentParser, help_text: str) -> None:
    """Add `--archive`."""
    parser.add_argument(
        "--archive", type=argument_type(parse_location), metavar="FOLDER|s3://BUCKET/PREFIX", help=help_text
    )


def note_archived(client: Client, topic: str, timeout: float | None) -> dict[int, range]:
    """Tell of records that only an archive has, and return their offsets by partition."""
    if archived := client.topics.archived_offsets(topic, timeout=timeout):
        note(*archived_notes(topic, archived))
    return archived
