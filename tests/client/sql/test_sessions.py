"""The outbox with SQLAlchemy's ORM."""

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from sqlalchemy import Integer, event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

import quorumlog.aio.sql
from quorumlog import InvalidRequest
from quorumlog.sql import Outbox, first_time, relay, status
from tests.client.sql.helpers import values
from tests.client.sql.libraries import engine, orm_engine

pytestmark = pytest.mark.processes

on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


class Base(DeclarativeBase):
    pass


class Product(Base):
    __tablename__ = "product"
    id = mapped_column(Integer, primary_key=True)
    price = mapped_column(Integer, nullable=False)


@pytest.fixture
def shop(url, db):
    made = orm_engine(url)
    Base.metadata.create_all(made)
    with Session(made) as session, session.begin():
        session.add(Product(id=1, price=0))
    return made


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql", "mysql"], indirect=True)
@pytest.mark.parametrize("autoflush", [True, False])
def test_the_last_message_has_the_value_of_the_row(autoflush, shop, db, connect, client, topic):
    def set_price(price, rest_of_request=lambda: None):
        with Session(shop, autoflush=autoflush) as session, session.begin():
            session.get(Product, 1).price = price
            Outbox().send(session, topic, str(price), key="1")
            assert bool(session.dirty) != autoflush
            rest_of_request()

    with ThreadPoolExecutor(1) as pool:
        set_price(10, lambda: wait([pool.submit(set_price, 20)], timeout=0.3))
    relay(client, connect, name=topic, until_idle=True)
    assert (values(client, topic), db.execute("select price from product").fetchone()) == (["10", "20"], (20,))


@on_sqlite
@pytest.mark.parametrize("hook", ["before_flush", "after_flush", "before_commit"])
def test_a_hook_of_the_session_can_send(hook, shop, db):
    with Session(shop) as session, session.begin():
        event.listen(session, hook, lambda *_: Outbox().send(session, "prices", "changed"))
        session.delete(session.get(Product, 1))
        session.add(Product(id=2, price=5))
    assert status(db).ready == 1


@on_sqlite
def test_a_session_with_binds_works_unless_they_name_several_databases(url, shop, db):
    async def send_async():
        async with AsyncSession(binds={Base: engine(url, "aiosqlite", create_async_engine)}) as one, one.begin():
            (await one.get(Product, 1)).price = 5
            await quorumlog.aio.sql.Outbox().send(one, "prices", "5")
            assert not one.dirty

    asyncio.run(send_async())
    with Session(binds={Product: shop}) as session:
        for end in (session.rollback, session.commit):
            assert first_time(session, "order-1", name="billing")
            Outbox().send(session, "prices", "6")
            end()
    assert status(db).ready == 2
    with pytest.raises(InvalidRequest, match="bind="):
        Outbox().send(Session(binds={Product: shop, Base: engine("sqlite://", "pysqlite")}), "prices", "7")
