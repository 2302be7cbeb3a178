"""What the management commands share."""

import argparse
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, override

from django.core.management.base import BaseCommand, CommandError
from django.tasks import DEFAULT_TASK_QUEUE_NAME, task_backends
from quorumlog.cli.arguments import CLIENT_ID
from quorumlog.cli.errors import INTERRUPTED, CommandFailed, UsageError, describe
from quorumlog.cli.login import logged_in
from quorumlog.django.backend import Backend
from quorumlog.django.database import Outage, reaching
from quorumlog.django.models import StoredResult
from quorumlog.errors import QuorumlogError
from quorumlog.sync import Client, connect


class BackendCommand(BaseCommand):
    """A command on the quorumlog entries of TASKS."""

    @override
    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--backend", metavar="ALIAS", help="only this entry of TASKS (default: all of quorumlog)")

    @override
    def handle(self, **options: Any) -> None:
        try:
            self.run(_backends(options["backend"]), argparse.Namespace(**options))
        except (QuorumlogError, UsageError, CommandFailed) as error:
            raise CommandError(describe(error).strip()) from error
        except KeyboardInterrupt:
            raise SystemExit(INTERRUPTED) from None

    def run(self, backends: list[Backend], arguments: argparse.Namespace) -> None:
        """Do the command's work."""
        raise NotImplementedError


@contextmanager
def connected(arguments: argparse.Namespace) -> Iterator[Client]:
    """Yield a lazy client for the flags of `add_bootstrap`."""
    with (
        logged_in(arguments),
        connect(arguments.bootstrap, tls=arguments.tls, client_id=CLIENT_ID, lazy=True) as client,
    ):
        yield client


def _backends(alias: str | None) -> list[Backend]:
    backends = [one for one in task_backends.all() if isinstance(one, Backend) and alias in (None, one.alias)]
    if not backends:
        raise CommandError(f"set TASKS[{alias or 'default'!r}]['BACKEND'] to 'quorumlog.django.Backend'")
    for backend in backends:
        with suppress(Outage), reaching(backend.database) as connection:  # a worker waits for it later
            if StoredResult._meta.db_table not in connection.introspection.table_names():
                raise CommandError(f"the task tables are missing: run manage.py migrate --database {backend.database}")
    return backends


def queue_names(backend: Backend, chosen: list[str] | None) -> list[str]:
    """Return the queues that a worker creates."""
    return sorted(backend.queues or chosen or [DEFAULT_TASK_QUEUE_NAME])  # empty QUEUES allow any name


def chosen_queues(backends: list[Backend], chosen: list[str] | None) -> list[str]:
    """Check --queue, and return the cluster's names for it."""
    known = {backend.queue_of(name): name for backend in backends for name in queue_names(backend, chosen)}
    if unknown := set(chosen or ()) - set(known.values()):
        raise CommandError(f"the queue {min(unknown)!r} is not in QUEUES: use {', '.join(known.values())}")
    return [queue for queue, name in known.items() if not chosen or name in chosen]
