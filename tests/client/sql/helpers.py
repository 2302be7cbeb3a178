import sqlite3
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg
import pytest

from quorumlog import Record
from quorumlog.sql import Outbox, relay
from tests.client.sql.mariadb import Connection, arguments_of

on_servers = pytest.mark.parametrize("url", ["postgresql", "mysql"], indirect=True)
send = Outbox().send


def send_all(db, topic, count, **options):
    for number in range(count):
        send(db, topic, str(number), **options)
    db.commit()
    return [str(number) for number in range(count)]


def path_of(url):
    return url.removeprefix("sqlite:///")


def open_url(url):
    if url.startswith("mysql"):
        return Connection(**arguments_of(url), init_command="set session transaction isolation level read committed")
    return sqlite3.connect(path_of(url), timeout=30) if url.startswith("sqlite") else psycopg.connect(url)


def user_with(url, grants, prefix="quorumlog_"):
    """Return the URL of a new user, who has only these privileges by table."""
    user, password = f"u{uuid.uuid4().hex[:12]}", arguments_of(url)["password"]
    with open_url(url) as db:
        db.execute(f"create user {user} {'identified by' if url.startswith('mysql') else 'password'} '{password}'")
        for table, privileges in grants.items():
            db.execute(f"grant {privileges} on {prefix}{table} to {user}")
    return url.replace("//test:", f"//{user}:")


def gauges_of(reader, name):
    return {
        point.attributes.get("state", metric.name): point.value
        for resource in getattr(reader.get_metrics_data(), "resource_metrics", ())
        for metric in resource.scope_metrics[0].metrics
        for point in metric.data.data_points
        if point.attributes.get("relay") == name
    }


def records(client, topic):
    with client.consumer(topic, stop="latest") as consumer:
        return list(consumer)


def values(client, topic):
    return [record.value.decode() for record in records(client, topic)]


@contextmanager
def relaying(client, connect, name, **options):
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(relay, client, connect, name=name, stop=stop, **options)
        try:
            yield
        finally:
            stop.set()
            running.result()


RECORD = Record("orders", 0, 7, 1.5, None, b"", (), 1)


on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
