"""Writes and checks a Django site's tables, with any version: `write|check BOOTSTRAP SQLITE_FILE URL...`.

The URLs name a PostgreSQL database and, from release 0.5, a MySQL one.
"""

import sys
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlsplit

import django
import pymysql
from django.conf import settings
from django.core.management import call_command, load_command_class
from django.db import connections, transaction
from django.tasks import task_backends

import quorumlog
from quorumlog import sql

NEVER = datetime(2100, 1, 1, tzinfo=UTC)


def configure(file, urls):
    pymysql.install_as_MySQLdb()
    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": file, "OPTIONS": {"timeout": 30}}}
    for alias, url in zip(("postgres", "mysql"), map(urlsplit, urls), strict=False):
        server = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "PASSWORD": url.password}
        databases[alias] = {"ENGINE": f"django.db.backends.{url.scheme}", "NAME": url.path[1:], **server}
    options = {"max_attempts": 1, "keep_results": None}
    if "mysql" in databases:  # both came with release 0.5
        options["keep_sent"] = "10000d"
    tasks = {
        alias: {"BACKEND": "quorumlog.django.Backend", "OPTIONS": options | {"name": alias, "database": alias}}
        for alias in databases
    }
    settings.configure(INSTALLED_APPS=["quorumlog.django"], DATABASES=databases, TASKS=tasks)
    django.setup()


def work(alias, bootstrap):
    call_command("quorumlog_work", "--backend", alias, "--until-idle", "2s", "-b", bootstrap)


def read(client, topic):
    with client.consumer(topic, stop="latest") as consumer:
        return list(consumer)


def first_time(client, alias):
    topic = client.topics.create(f"{alias}-inbox", partitions=1).name
    with client.producer() as producer:
        producer.send(topic, "noted", headers={"ql-id": "0" * 32})
    with transaction.atomic(using=alias):
        return sql.first_time(connections[alias], read(client, topic)[0], name="sample")


def write(client, alias, bootstrap):
    from tests.compat.sample_tasks import invert

    invert, db = invert.using(backend=alias), connections[alias]
    results = [invert.enqueue(2), invert.enqueue(0)]
    sql.Outbox().send(db, f"{alias}-missing", "refused", key="key", headers={"a": b"\xff"})
    sql.Outbox().send(db, f"{alias}-missing", "delayed", at=NEVER)
    work(alias, bootstrap)
    results.append(invert.using(priority=5).enqueue(number=4))
    sql.Outbox().send(db, f"{alias}-missing", " ".join(result.id for result in results), key="key")
    assert first_time(client, alias)


def check(client, alias, bootstrap):
    assert not first_time(client, alias)
    client.topics.create(f"{alias}-missing", partitions=1)
    work(alias, bootstrap)
    refused, ids = read(client, f"{alias}-missing")
    assert (refused.key, refused.value, dict(refused.headers)["a"]) == (b"key", b"refused", b"\xff")
    done, failed, waiting = map(task_backends[alias].get_result, ids.value.decode().split())
    assert (done.return_value, done.attempts, waiting.return_value, waiting.task.priority) == (0.5, 1, 0.25, 5)
    assert (failed.status, [error.exception_class for error in failed.errors]) == ("FAILED", [ZeroDivisionError])
    assert sql.status(connections[alias]).delayed == 1
    if "mysql" in connections:  # three tasks and two messages, of which the recording has kept two tasks
        assert sql.resend(connections[alias], since="10000d") == 5


def public_names():
    """What surface.py cannot list, because it runs without Django."""
    parser = load_command_class("quorumlog.django", "quorumlog_work").create_parser("manage.py", "quorumlog_work")
    return {*quorumlog.django.__all__, *parser._option_string_actions}


def main(action, bootstrap, file, *urls):
    configure(file, urls)
    names = Path(file).with_name("names.txt")
    if action == "write":
        names.write_text("\n".join(sorted(public_names())))
    lost = set(names.read_text().split()) - public_names()
    assert not lost, lost
    with quorumlog.connect(bootstrap) as client:
        for alias in connections:
            call_command("migrate", database=alias, verbosity=0)
            {"write": write, "check": check}[action](client, alias, bootstrap)


if __name__ == "__main__":
    main(*sys.argv[1:])
