"""The Celery app of these tests. As a program, it is a web process that takes orders."""

import json
import os
import random
import signal
import sqlite3
import sys
import time
from contextlib import closing, suppress

from celery import Celery, chord

from quorumlog.aio.sql import store
from quorumlog.celery import configure, enqueue
from quorumlog.sql import first_time

WORKER = "celery -q -A shop worker --without-mingle --without-gossip -c 2"


def connect():
    db = sqlite3.connect("shop.db", timeout=60)
    db.execute("pragma synchronous = off")  # only processes are killed
    return db


def add(a, b):
    return a + b


def total(numbers):
    return sum(numbers)


def repeat(text, times):
    return text * times


def report(self, release):
    self.update_state(state="PROGRESS", meta={"done": 1})
    while not os.path.exists(release):
        time.sleep(0.01)


def book(self, order):
    with closing(connect()) as db, db:
        db.execute("insert into attempts values (?)", [order])
        if first_time(db, self.request.id, name="billing"):
            db.execute("insert into ledger values (?)", [order])
    die_once("crash")
    return order


def note(file, text, seconds=0):
    """Leaves a line for each run."""
    with open(file, "a") as lines:
        print(text, file=lines)
    time.sleep(seconds)
    return text


def crash(file, times=None, exit_code=None, first_sleeps=False):
    """Ends its process in its first `times` runs, or in all. Leaves its process id for each run."""
    note(file, os.getpid())
    with open(file) as lines:
        runs = len(lines.readlines())
    if first_sleeps and runs == 1:
        time.sleep(3600)
    if times is not None and runs > times:
        return "survived"
    if exit_code is not None:
        sys.exit(exit_code)
    return os.kill(os.getpid(), signal.SIGKILL)


def die_once(flag):
    with suppress(FileNotFoundError):
        os.remove(flag)
        os.kill(os.getpid(), signal.SIGKILL)


def send_two_chords(self):
    task = self.app.tasks["note"]
    for name in "first", "second":
        chord([task.si("members", name).set(task_id="same")], task.si("bodies", name)).delay()
    die_once("crash")


def add_one(self):
    """Adds a member to its chord. Its process can die after its success is stored, and before its part is."""
    note("members", "adder")
    self.add_to_chord(self.app.tasks["note"].s("members", "added"))
    if os.path.exists("die-before-part"):
        self.backend.on_chord_part_return = lambda *_: die_once("die-before-part")
    return "adder"


def lengths(texts):
    return [len(text) for text in texts]


def echo(value):
    return value


def grow(self, name, depth):
    """Adds two members to its chord, and one of them only after a retry."""
    if depth and not self.request.retries:
        self.add_to_chord(self.s(f"{name}a", depth - 1))
        raise self.retry(countdown=0)
    if depth:
        self.add_to_chord(self.s(f"{name}b", depth - 1), lazy=True).delay()
    return name


def retry_later(self):
    raise self.retry(countdown=3600)


def close_order(parts, order):
    with closing(connect()) as db, db:
        db.execute("insert into closings values (?)", [order])
    return sum(parts)


def create_app(broker, backend, **settings):
    app = Celery(broker=broker, backend=backend, set_as_current=False)
    if not (backend or "").startswith("quorumlog://"):
        configure(app)
    app.conf.update(result_chord_retry_interval=0.1, **settings)
    for function in add, total, repeat, note, crash, lengths, echo, close_order:
        app.task(function, name=function.__name__, shared=False, lazy=False)
    for function in report, book, grow, retry_later, send_two_chords, add_one:
        app.task(function, name=function.__name__, bind=True, shared=False, lazy=False)
    app.task(echo, name="ignored", ignore_result=True, shared=False, lazy=False)
    return app


def signature_of(tasks, order):
    """A task, a chain or a chord that books the order, and whose result is its number."""
    if order % 2:
        return chord(
            [tasks["ignored"].s(1), tasks["book"].s(order), tasks["add"].s(0, -1)], tasks["close_order"].s(order)
        )
    return tasks["book"].s(order) if order % 4 else tasks["add"].s(order, 0) | tasks["book"].s()


def take_orders(app):
    db = connect()
    while True:
        order = db.execute("insert into orders values (null, null)").lastrowid
        result = enqueue(db, signature_of(app.tasks, order))
        db.execute("update orders set task = ? where id = ?", [result.id, order])
        time.sleep(0.02)
        db.rollback() if random.random() < 0.2 else db.commit()
        time.sleep(0.15)
        while db.execute("select count(*) from orders where id not in ledger").fetchone()[0] > 20:
            time.sleep(0.1)  # on a busy machine, the backlog would grow with each fault


if "SHOP_BROKER" in os.environ:
    app = create_app(os.environ["SHOP_BROKER"], os.environ["SHOP_BACKEND"], **json.loads(os.environ["SHOP_SETTINGS"]))
    app.set_default()
    store.LEASE_SECONDS = 2.0  # so that a killed relay is replaced sooner
    if __name__ == "__main__":
        take_orders(app)
