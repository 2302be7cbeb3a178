"""`manage.py quorumlog_work`."""

import argparse
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import override

from django.db import connections
from django.tasks import task_backends
from quorumlog.aio.sql import schema
from quorumlog.aio.sql.drivers import database_of, run_blocking
from quorumlog.aio.sql.ownership import Identity, check_owner, identify
from quorumlog.cli.arguments import add_bootstrap
from quorumlog.cli.working.options import HandlerSpec, add_worker_options, check_worker_options, set_up_logging
from quorumlog.cli.working.run import run_handler, wait_for_cluster
from quorumlog.codecs import JSON
from quorumlog.django.attempts import record_abort, record_dead_letter
from quorumlog.django.backend import Backend
from quorumlog.django.database import Outage, connect_unpooled, discard_connections, reaching, writing
from quorumlog.django.lost import LostTasks
from quorumlog.django.management.base import BackendCommand, chosen_queues, connected, queue_names
from quorumlog.django.models import StoredResult
from quorumlog.django.pruning import prune_results
from quorumlog.django.results import RETRY_SECONDS, NoResult
from quorumlog.errors import InvalidRequest, NotAuthorized, QuorumlogError
from quorumlog.sql import relay
from quorumlog.sync import Client
from quorumlog.util.clock import sleep
from quorumlog.util.signals import handling

PRUNE_SECONDS = 60.0
WATCH_SECONDS = 5.0
_JOIN_SECONDS = 5.0
_HANDLER = HandlerSpec("quorumlog.django.attempts:run_task", setup="django:setup", value_codec="json")
_log = logging.getLogger("quorumlog")


class Command(BackendCommand):
    """Django finds it by its module's name."""

    help = "Create the task queues, relay the outbox, run tasks, and prune old results."

    @override
    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        super().add_arguments(parser)
        parser.add_argument("--queue", action="append", help="only this queue; repeatable (default: all of QUEUES)")
        add_worker_options(parser)
        add_bootstrap(parser)

    @override
    def run(self, backends: list[Backend], arguments: argparse.Namespace) -> None:
        set_up_logging()
        check_worker_options(arguments)
        queues = chosen_queues(backends, arguments.queue)
        with connected(arguments) as client:
            code = _work(client, backends, queues, arguments)
        if code:
            raise SystemExit(code)


def _create_queues(client: Client, backends: list[Backend], chosen: list[str] | None) -> list[str]:
    """Return queues that get a copy of each dead letter, so that the letters stay for a redrive."""
    dead = {backend.create_queue(client, name) for backend in backends for name in queue_names(backend, chosen)}
    create = partial(client.queues.create, max_attempts=None, backoff=(1, 30), dead_letters=None, if_not_exists=True)
    return [create(f"{name}.results", topic=name).name for name in filter(None, dead)]


def _work(client: Client, backends: list[Backend], queues: list[str], arguments: argparse.Namespace) -> int:
    wait_for_cluster(partial(_wait_for_names, client, backends))  # before it changes a queue or takes a job
    copies = wait_for_cluster(partial(_create_queues, client, backends, arguments.queue))
    stopped, failures = threading.Event(), list[Exception]()

    def guarded(work: Callable[[], object]) -> None:
        try:
            work()
        except Exception as error:  # noqa: BLE001 - raised in the main thread, unless shutting down has caused it
            if not stopped.is_set() and not failures:
                failures.append(error)
                os.kill(os.getpid(), signal.SIGTERM)

    def raise_failure() -> None:
        if failures:
            raise failures[0]

    def start(work: Callable[[], object], stop: Callable[[], None] = stopped.set) -> None:
        thread = threading.Thread(target=guarded, args=(work,), daemon=True)
        thread.start()
        stack.callback(thread.join, _JOIN_SECONDS)
        stack.callback(stop)

    with handling(lambda _: sys.exit(0), [signal.SIGTERM]), ExitStack() as stack:
        stack.callback(raise_failure)
        for database, backend in {one.database: one for one in backends}.items():
            opener = partial(connect_unpooled, database)
            run = partial(relay, client, opener, name=backend.name, keep_sent=backend.keep_sent, stop=stopped)
            if arguments.until_idle:  # waiting for a crashed relay's lease must not count as idle time
                run(until_idle=True)
            start(run)
        for queue in copies:
            worker = client.worker(queue, value_codec=JSON)
            wait_for_cluster(worker.open)
            start(partial(worker.run, record_dead_letter), worker.stop)
        for backend in backends:
            start(partial(_prune, client, backend, stopped))
            start(partial(_watch, client, backend, queue_names(backend, arguments.queue), stopped))
        return 0 if stopped.is_set() else run_handler(client, queues, _HANDLER, arguments, on_abort=record_abort)


def _wait_for_names(client: Client, backends: list[Backend]) -> None:
    waiting = {backend.database for backend in backends}
    while waiting:
        try:
            _check_names(client, min(waiting))
            waiting.remove(min(waiting))
        except Outage as error:
            _log.warning("waiting for the database: %s", error)
            sleep(RETRY_SECONDS)
    connections.close_all()


def _check_names(client: Client, alias: str, identity: Identity | None = None) -> None:
    """Raise InvalidRequest if another database has one of this one's names. Its relay may run under any of them."""
    identity = identity or _identify(alias)
    try:
        for name in {one.name for one in task_backends.all() if isinstance(one, Backend) and one.database == alias}:
            with suppress(NotAuthorized):  # the relay reports it for its own name
                client._session.call(check_owner(client._client, name, identity))
    except InvalidRequest:
        discard_connections()
        with writing(alias):  # in a failover or behind a proxy, a replica of the owner may have answered
            StoredResult.objects.using(alias).filter(id="").update(status="")
            primary = _identify(alias)
        if primary == identity:
            raise
        _check_names(client, alias, primary)  # the server has changed meanwhile, or the first relay has started


def _identify(alias: str) -> Identity:
    with reaching(alias) as connection:
        run_blocking(schema.check(database := database_of(connection)))
        return run_blocking(identify(database))


def _watch(client: Client, backend: Backend, names: list[str], stopped: threading.Event) -> None:
    """End the worker if its database loses the name, and look for lost tasks."""
    queues = [LostTasks(client, backend, name) for name in names]
    while not stopped.is_set():
        try:
            _check_names(client, backend.database)
            for queue in queues:
                with suppress(QuorumlogError, NoResult):  # such as a queue that is being restored
                    queue.check()
        except InvalidRequest:
            raise
        except Outage, QuorumlogError:
            pass  # the relay logs it
        finally:
            connections.close_all()
        stopped.wait(WATCH_SECONDS)


def _prune(client: Client, backend: Backend, stopped: threading.Event) -> None:
    while not stopped.is_set():
        deleted = 0
        with suppress(Outage), reaching(backend.database):  # the relay logs it
            deleted = prune_results(client, backend)
        connections.close_all()
        stopped.wait(0.05 if deleted else PRUNE_SECONDS)
