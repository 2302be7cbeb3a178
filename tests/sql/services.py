"""The web process and the handler that test_kills.py runs."""

import os
import random
import signal
import time
import uuid
from contextlib import suppress
from functools import cache

import psycopg

from quorumlog.sql import Outbox, first_time

UNBOOKED = "select (select count(*) from orders) - count(*) from ledger"


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"])


kept_connection = cache(connect)


def take_orders():
    outbox, customer = Outbox(), uuid.uuid4().hex
    while True:
        with suppress(psycopg.OperationalError), connect() as db:
            while True:
                while db.execute(UNBOOKED).fetchone()[0] > 20:  # so that workers keep up on a busy machine
                    time.sleep(0.3)
                [(order,)] = db.execute("insert into orders default values returning id")
                outbox.send(db, "orders", str(order), key=customer)
                time.sleep(random.uniform(0, 0.3))
                db.commit() if order % 5 else db.rollback()
        time.sleep(0.2)


def book(job):
    if kept_connection().closed:
        kept_connection.cache_clear()
    with (db := kept_connection()).transaction():
        db.execute("insert into ledger_without_inbox values (%s)", [int(job.value)])
        if first_time(db, job, name="billing"):
            db.execute("insert into ledger values (%s)", [int(job.value)])
    # A random kill would rarely come between the commit and the ack.
    with suppress(FileNotFoundError):
        os.unlink(os.environ["CRASH_REQUEST"])
        signal.raise_signal(signal.SIGKILL)


if __name__ == "__main__":
    take_orders()
