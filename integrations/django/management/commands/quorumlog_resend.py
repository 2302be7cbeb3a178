"""`manage.py quorumlog_resend`."""

import argparse
from datetime import timedelta
from typing import override

from django.utils import timezone
from quorumlog.cli.arguments import duration
from quorumlog.django.backend import Backend
from quorumlog.django.lost import resend
from quorumlog.django.management.base import BackendCommand, chosen_queues


class Command(BackendCommand):
    """It needs only the database."""

    help = "Enqueue the tasks again that have failed because their jobs were gone, as after a restore."

    @override
    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("--queue", action="append", help="only this queue; repeatable (default: all)")
        parser.add_argument("--since", type=duration, help="only those that failed within this time, such as 2h")

    @override
    def run(self, backends: list[Backend], arguments: argparse.Namespace) -> None:
        chosen_queues(backends, arguments.queue)
        now = timezone.now()
        since = None if arguments.since is None else now - timedelta(seconds=min(arguments.since, now.timestamp()))
        self.stdout.write(f"tasks sent again: {sum(resend(backend, arguments.queue, since) for backend in backends)}")
