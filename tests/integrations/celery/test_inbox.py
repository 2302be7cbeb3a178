"""Tasks that call `first_time`. They run through Celery's tracer, as in a worker."""

import sqlite3
from contextlib import closing

import pytest
from celery import Celery, Task

from quorumlog import InvalidRequest
from quorumlog.celery.inbox import check_inbox
from quorumlog.sql import create_tables, first_time


@pytest.fixture
def ledger():
    with closing(sqlite3.connect(":memory:")) as db:
        create_tables(db)
        db.commit()
        yield db


def test_a_task_without_a_commit_fails_and_is_rolled_back(ledger):
    with Celery(set_as_current=False) as app:

        @app.task(bind=True, shared=False, lazy=False)
        def book(self, commits):
            is_new = first_time(ledger, self.request.id, name="billing")
            if commits:
                ledger.commit()
            return is_new

        check_inbox(book)
        assert isinstance(book.apply([False], task_id="one").result, InvalidRequest)
        assert [book.apply([True], task_id="one").result for _ in range(2)] == [True, False]


def test_a_base_class_may_commit_around_the_task(ledger):
    class Committing(Task):
        def __call__(self, *args):
            with ledger:
                return self.run(*args)

    with Celery(set_as_current=False) as app:

        @app.task(base=Committing, shared=False, lazy=False)
        def book():
            return first_time(ledger, "one", name="billing")

        check_inbox(book)
        assert [book.apply().result for _ in range(2)] == [True, False]
