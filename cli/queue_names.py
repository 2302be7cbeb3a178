"""Lets commands take an AMQP queue's own name."""

import argparse
from contextlib import suppress

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.queueing.names import find_queue, stored_as
from quorumlog.cli.operating import guard_of, wait_for
from quorumlog.proto.names import NameInvalid, check_name
from quorumlog.sync import Client


def add_vhost(parser: argparse.ArgumentParser) -> None:
    """Add `--vhost`."""
    parser.add_argument("--vhost", help="AMQP virtual host")


def look_up(client: Client, name: str, arguments: argparse.Namespace) -> QueueActivity | None:
    """See `find_queue`."""
    timeout = guard_of(arguments).timeout
    return wait_for(client, lambda own: find_queue(own.activity, name, arguments.vhost, timeout))


def resolve(client: Client, name: str, arguments: argparse.Namespace) -> str:
    """Return the stored name of a topic or queue. A valid one stays as it is, whatever other virtual hosts have."""
    if arguments.vhost is None:
        with suppress(NameInvalid):
            check_name("topic", name)
            return name
    return stored_as(look_up(client, name, arguments), name)
