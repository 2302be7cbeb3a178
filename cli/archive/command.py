"""`quorumlog archive`: the list of its subcommands."""

import argparse

from quorumlog.cli.archive.accept_gap import add_accept_gap
from quorumlog.cli.archive.continuing import add_continue
from quorumlog.cli.archive.restore import add_restore
from quorumlog.cli.archive.run import add_run
from quorumlog.cli.archive.status import add_status


def archive(parser: argparse.ArgumentParser) -> None:
    """Keep the history of topics in Parquet files, in a folder or S3."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    add_run(verbs)
    add_status(verbs)
    add_restore(verbs)
    add_continue(verbs)
    add_accept_gap(verbs)
