import json
import sqlite3
import sys
import uuid
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from kombu import pools

from dev.bench.compare.processes import end, spawn
from quorumlog.celery.backend import Backend
from quorumlog.sql import create_tables
from tests.harness.cluster import Cluster
from tests.integrations.celery.shop import create_app


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as started:
        yield started


@pytest.fixture
def client(cluster):
    with cluster.connect() as connected:
        yield connected


@pytest.fixture
def name(client):
    """Of the test's virtual host, result topic and relay."""
    client.amqp.create_vhost(name := f"t{uuid.uuid4().hex[:12]}")
    return name


@pytest.fixture
def new_app(cluster, name):
    brokers = ";".join(f"amqp://{address}/{name}" for address in cluster.amqp_addresses)

    def create(broker=brokers, backend=f"quorumlog://{cluster.bootstrap}/{name}", **settings):
        app = stack.enter_context(create_app(broker, backend, **settings))
        if isinstance(app.backend, Backend):
            stack.callback(app.backend.close)
        return app

    with ExitStack() as stack:
        stack.callback(pools.reset)
        yield create


@pytest.fixture
def db(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("shop.db", timeout=60)) as connection:
        connection.execute("pragma journal_mode = wal")
        with connection:
            create_tables(connection)
        yield connection


@pytest.fixture
def start(tmp_path):
    """Runs `python -m COMMAND`, where the module `shop` has the URLs of `app`."""

    def run(app, command, **settings):
        urls = {"SHOP_BROKER": app.conf.broker_url, "SHOP_BACKEND": app.conf.result_backend}
        env = {"PYTHONPATH": str(Path(__file__).parent), "SHOP_SETTINGS": json.dumps(settings), **urls}
        process = spawn([sys.executable, "-m", *command.split()], tmp_path, sys.__stderr__, sys.__stderr__, env)
        stack.callback(end, process)
        return process

    with ExitStack() as stack:
        yield run
