"""`manage.py quorumlog_adopt`."""

import argparse
from typing import override

from django.db import connections
from quorumlog.aio.sql.drivers import database_of, run_blocking
from quorumlog.aio.sql.ownership import describe_adoption
from quorumlog.aio.sql.publisher import adopt
from quorumlog.aio.sql.store import ensure_identity, read_identity
from quorumlog.cli.arguments import add_bootstrap
from quorumlog.cli.losses import add_dry_run
from quorumlog.django.backend import Backend
from quorumlog.django.management.base import BackendCommand, connected


class Command(BackendCommand):
    """`quorumlog outbox adopt`, with the name and database of the settings."""

    help = "Give the backend's name to this database. Jobs of the one that had it become dead letters."

    @override
    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        super().add_arguments(parser)
        add_dry_run(parser, "only show which database has the name")
        add_bootstrap(parser)

    @override
    def run(self, backends: list[Backend], arguments: argparse.Namespace) -> None:
        with connected(arguments) as client:
            for name, alias in {backend.name: backend.database for backend in backends}.items():
                database = database_of(connections[alias])
                if arguments.dry_run:
                    effect = describe_adoption(client._client, name, run_blocking(read_identity(database)))
                    self.stdout.write(f"would {client._session.call(effect)}")
                    continue
                identity = run_blocking(ensure_identity(database, name))
                client._session.call(adopt(client._client, name, identity))
                self.stdout.write(f"the name {name} now belongs to {identity.location}")
