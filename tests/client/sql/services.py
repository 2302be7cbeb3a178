"""The web process and the handler that test_kills.py runs."""

import os
import random
import signal
import time
from contextlib import suppress

from sqlalchemy import Text, create_engine, insert, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from quorumlog.sql import Outbox, first_time

UNBOOKED = text("select (select count(*) from orders) - count(*) from ledger")
engine = create_engine(os.environ["DATABASE_URL"], isolation_level="READ COMMITTED")
session = scoped_session(sessionmaker(engine))


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


class Customer(Base):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)
    history: Mapped[str] = mapped_column(Text)


def connect():
    return engine.connect()


def take_orders():
    outbox = Outbox()
    while True:
        with suppress(DBAPIError), Session(engine) as db:
            while True:
                while db.scalar(UNBOOKED) > 20:  # so that workers keep up on a busy machine
                    time.sleep(0.3)
                [order] = db.execute(insert(Order)).inserted_primary_key
                customer = db.get(Customer, random.randrange(2))
                customer.history = Customer.history + f" {order}"
                outbox.send(db, "orders", str(order), key=str(customer.id))
                time.sleep(random.uniform(0, 0.3))
                db.commit() if order % 5 else db.rollback()
        time.sleep(0.2)


def book(job):
    """It never rolls back, so the worker has to."""
    order = {"id": int(job.value)}
    if first_time(session, job, name="billing"):
        if order["id"] % 7 == 0 and job.attempt == 1:
            raise RuntimeError("the card was declined")
        session.execute(text("insert into ledger values (:id)"), order)
    session.execute(text("insert into ledger_without_inbox values (:id)"), order)
    session.commit()
    # A random kill would rarely come between the commit and the ack.
    with suppress(FileNotFoundError):
        os.unlink(os.environ["CRASH_REQUEST"])
        signal.raise_signal(signal.SIGKILL)


if __name__ == "__main__":
    take_orders()
