"""The outbox and inbox, and Celery. A database server's own CPU time is not counted."""

import runpy
from contextlib import closing
from functools import partial

import celery

from dev.bench.features.messages import messages
from dev.bench.features.row import row
from dev.bench.features.site import WAIT_SECONDS
from quorumlog.sql import Outbox, create_tables, first_time, relay
from tests.client.sql.helpers import open_url
from tests.client.sql.postgres import Postgres

APP = """
from celery import Celery

app = Celery(broker="amqp://{amqp}", backend="quorumlog://{native}")
app.conf.task_default_queue = "{queue}"

@app.task(name="cents")
def cents(order):
    return order["cents"]

@app.task(name="total")
def total(amounts):
    return sum(amounts)
"""


def database_of(site, server):
    """Return a connection to a new database with our tables, and the function that makes more."""
    url = site.stack.enter_context(Postgres()).url() if server == "postgresql" else f"sqlite:///{site.path('.db')}"
    db = site.stack.enter_context(closing(open_url(url)))
    if server == "sqlite":
        db.execute("pragma journal_mode = wal")
    create_tables(db)
    db.commit()
    return db, partial(open_url, url)


def insert(db, queue, size):
    outbox = Outbox()
    for key, value, headers, _ in messages(size):
        outbox.send(db, queue, value, key=key, headers=headers)
    db.commit()


def outbox_send(site, size, server):
    db, _ = database_of(site, server)
    with site.meter(size):
        insert(db, "orders", size)
    assert db.execute("SELECT count(*) FROM quorumlog_outbox").fetchone() == (size,)


def outbox_relay(site, size, server):
    db, connect = database_of(site, server)
    queue = site.queue()
    run = partial(relay, site.client, connect, name=site.name(), until_idle=True)
    insert(db, queue, 1)
    run()  # the first creates the topics of transactions and receipts
    insert(db, queue, size)
    with site.meter(size):
        assert run() == size


def inbox(site, size, server):
    def handle(job):
        assert first_time(db, job, name="billing")
        db.commit()

    db, _ = database_of(site, server)
    queue = site.filled_queue(size)
    with site.meter(size):
        site.run(queue, size, handle)
    site.check_acked(queue, size)


def tasks(site, size, use):
    """`use` takes the signatures of `size` tasks and that of their sum, and returns the sum. The worker is counted."""
    module = site.path(".py")
    module.write_text(APP.format(amqp=site.addresses("amqp").split(",")[0], native=site.addresses(), queue=module.stem))
    names = runpy.run_path(str(module), run_name=module.stem)
    site.stack.callback(names["app"].close)
    orders = [message.order for message in messages(size)]
    worker = site.stack.enter_context(site.process("-m", "celery", "-A", module.stem, "worker", "--concurrency", 2))
    use([names["cents"].s(order) for order in orders[:4]], names["total"].s())
    with site.meter(size, helpers=[worker.pid]):
        found = use([names["cents"].s(order) for order in orders], names["total"].s())
    assert found == sum(order["cents"] for order in orders)


def one_by_one(members, _):
    return sum(member.delay().get(WAIT_SECONDS) for member in members)


def as_group(members, _):
    return sum(celery.group(members).delay().get(WAIT_SECONDS))


def as_chord(members, body):
    return celery.chord(members, body).delay().get(WAIT_SECONDS)


SERVERS = "sqlite", "postgresql"
ROWS = [
    *(row(f"sql.outbox-send-{server}", "send", 1000, outbox_send, server=server) for server in SERVERS),
    *(row(f"sql.outbox-relay-{server}", "send", 1000, outbox_relay, server=server) for server in SERVERS),
    *(row(f"sql.inbox-{server}", "job", 300, inbox, server=server) for server in SERVERS),
    row("celery.get", "wait", 10, tasks, use=one_by_one),
    row("celery.group", "wait", 50, tasks, use=as_group),
    row("celery.chord", "wait", 50, tasks, use=as_chord),
]
