import asyncio
import json
import sqlite3

import aiosqlite
import pytest
from celery import Task, chain, chord, group
from kombu import Exchange, Queue, binding
from kombu.common import Broadcast
from kombu.transport import native_delayed_delivery as delays

from quorumlog import InvalidRequest
from quorumlog.celery import aenqueue, enqueue
from quorumlog.sql import relay, status
from tests.harness.waiting import WAIT, until
from tests.integrations.celery.shop import WORKER, connect

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def canvases(app):
    add, total = app.tasks["add"], app.tasks["total"]

    def pair():
        return group(add.s(n, n) for n in (1, 2))

    return [
        (add.s(1, 2), 3),
        (add.s(1, 2).set(countdown=0.1, compression="zlib"), 3),
        (add.s(1, 2) | add.s(4), 7),
        (chain(chain(add.s(1, 2), add.s(1)), group(add.s(1), add.s(2)), total.s()), 11),
        (pair(), [2, 4]),
        (group(add.s(1, 1) | add.s(1), pair() | total.s()), [3, 6]),
        (chord([add.s(1, 1) | add.s(1), add.s(2, 2)], total.s()), 7),
        (pair() | total.s() | add.s(1), 7),
        (app.signature(json.loads(json.dumps(chord([add.s(1, 1), add.s(2, 2)], total.s())))), 6),
        (chord([], total.s()), 0),
        (add.chunks([(1, 1), (2, 2), (3, 3)], 2), [[2, 4], [6]]),
        (add.starmap([(1, 1)]), [2]),
    ]


@pytest.mark.main_path
def test_each_kind_of_signature_runs_if_and_only_if_it_is_committed(new_app, client, name, db, start):
    app = new_app(task_send_sent_event=True)
    for signature, _ in canvases(app):
        enqueue(db, signature)
    enqueue(db, app.signature("unknown.here") | app.signature("nor.this"))
    db.rollback()
    assert status(db).ready == 0
    with db:
        results = [(enqueue(db, signature), value) for signature, value in canvases(app)]
    assert "_store" not in vars(app.backend)
    assert not client.activity.queues(vhost=name), "a publish would have declared its queue"

    assert relay(client, connect, name=name, until_idle=True) == 0
    assert "topic create" not in status(db).errors[0].error, "the worker could not declare its queue after that"

    start(app, WORKER)
    until(lambda: client.activity.queues("celery", vhost=name), "the worker's queue")
    relay(client, connect, name=name, until_idle=True)
    for result, value in results:
        assert result.get(WAIT) == value


def test_a_signature_can_be_used_again(new_app, db):
    add = new_app().tasks["add"]
    signature = chord([add.s(1, 1) | add.s(1), add.s(2, 2)], add.s([]))
    before = json.dumps(signature)
    assert enqueue(db, signature).id != enqueue(db, signature).id
    assert json.dumps(signature) == before
    assert (task := add.s(1, 1)).freeze().id == enqueue(db, task).id


def test_queues_get_the_same_messages_as_from_apply_async(new_app, client, name, db):
    topic, fanout, headers = (Exchange(f"by {kind}", kind) for kind in ("topic", "fanout", "headers"))
    queues = [
        Queue("celery", max_priority=9),
        Queue("é mails:1", bindings=[binding(Exchange("plain"), "mail"), binding(topic, "mail.#"), binding(fanout)]),
        Queue("eu", bindings=[binding(topic, "*.eu"), binding(fanout), binding(headers, arguments={"region": "eu"})]),
    ]
    routes = [
        {},
        {"priority": 7, "expires": 3600, "headers": {"ql-key": "k", "list": [1, None]}, "time_limit": 5},
        {"queue": "é mails:1", "serializer": "pickle", "compression": "zlib", "delivery_mode": "transient"},
        {"exchange": "plain", "routing_key": "mail"},
        {"exchange": topic, "routing_key": "mail.eu"},
        {"exchange": topic.name, "routing_key": "mail"},
        {"exchange": fanout, "routing_key": "any"},
        {"exchange": headers, "routing_key": "any", "headers": {"region": "eu"}},
    ]
    app = new_app(task_queues=queues)
    tasks = [app.tasks["add"].s("é", "b").set(task_id=str(n), **route) for n, route in enumerate(routes)]

    def take(queue):
        message = until(lambda: queue(channel).get(no_ack=True), queue.name)
        message.headers["expires"] = bool(message.headers["expires"])
        return message.body, message.properties, [message.delivery_info[one] for one in ("exchange", "routing_key")]

    def drain():
        until(lambda: queues[0](channel).queue_declare().message_count >= 2, "both priorities")
        taken = [take(queue) for queue, count in zip(queues, (2, 5, 3), strict=True) for _ in range(count)]
        assert not any(queue(channel).get() for queue in queues)
        return taken

    with app.connection_for_write() as connection, connection.channel() as channel:
        for queue in app.amqp.queues.values():
            queue(channel).declare()
        with db:
            for task in tasks:
                task.apply_async()
                enqueue(db, task)
            enqueue(db, app.tasks["add"].s(0, 0).set(expiration=0))
        direct = drain()
        relay(client, connect, name=name, until_idle=True)
        assert drain() == direct


def test_a_countdown_passes_through_the_delay_levels_of_quorum_queues(new_app, client, name, db):
    app = new_app(task_default_queue_type="quorum", task_default_exchange_type="topic")
    with app.connection_for_write() as connection:
        (queue := app.amqp.queues["celery"](connection.default_channel)).declare()
        delays.declare_native_delayed_delivery_exchanges_and_queues(connection, "quorum")
        delays.bind_queue_to_native_delayed_delivery_exchange(connection, queue)
        with db:
            _, soon = (enqueue(db, app.tasks["add"].s(1, 1).set(countdown=seconds)) for seconds in (1500, 1))
        relay(client, connect, name=name, until_idle=True)
        assert until(queue.get, "the task").headers["id"] == soon.id
        until(lambda: client.activity.queues("celery_delayed_10", vhost=name)[0].ready == 1, "the later task")


@pytest.mark.parametrize(
    ("settings", "options", "named"),
    [
        ({"task_always_eager": True}, {}, "task_always_eager"),
        ({"broker": "memory://"}, {}, "broker_url"),
        ({"backend": "rpc://"}, {}, "rpc://"),
        ({}, {"connection": "another"}, "connection"),
        ({}, {"exchange": "unbound", "routing_key": "key"}, "unbound"),
        ({}, {"queue": Broadcast("everybody")}, "everybody"),
        ({}, {"queue": Queue("q", Exchange("x", "x-delayed-message"), "q")}, "x-delayed-message"),
        ({}, {"queue": "q" * 256}, "255"),
        ({}, {"priority": 256}, "priority"),
        ({}, {"headers": {"CC": ["other"]}}, "CC"),
        ({}, {"headers": {"large": "x" * 200_000}}, "headers"),
    ],
)
def test_what_cannot_follow_the_transaction_is_refused_as_a_whole(new_app, client, name, db, settings, options, named):
    add = new_app(**settings).tasks["add"]
    with pytest.raises(InvalidRequest, match=named):
        enqueue(db, group(add.s(1, 1), add.s(2, 2).set(**options)))
    assert status(db).ready == 0
    assert not client.activity.queues(vhost=name)


def test_a_group_is_written_as_a_whole_in_autocommit_mode(new_app, db):
    add, db.isolation_level = new_app().tasks["add"], None
    db.execute("create unique index only_one on quorumlog_outbox (topic)")
    with pytest.raises(sqlite3.IntegrityError):
        enqueue(db, group(add.s(1, 1), add.s(2, 2)))
    assert status(db).ready == 0


def test_a_task_class_cannot_publish_past_the_transaction(new_app, client, name, db):
    class Forgetful(Task):
        def apply_async(self, args, kwargs, **_):
            return super().apply_async(args, kwargs)

    class Postponing(Task):
        def apply_async(self, *args, **options):
            postponed.append(lambda: Task.apply_async(self, *args, **options))

    app, postponed = new_app(), []
    enqueue(db, app.task(connect, base=Forgetful, name="a", shared=False).s())
    with pytest.raises(InvalidRequest):
        enqueue(db, app.task(connect, base=Postponing, name="b", shared=False).s())
    with pytest.raises(InvalidRequest):
        postponed[0]()
    assert status(db).ready == 1
    assert not client.activity.queues(vhost=name)


def test_aenqueue(new_app, db):
    add = new_app().tasks["add"]

    async def request(end):
        async with aiosqlite.connect("shop.db") as connection:
            await aenqueue(connection, group(add.s(1, 1), add.s(2, 2)))
            await getattr(connection, end)()

    asyncio.run(request("rollback"))
    asyncio.run(request("commit"))
    assert status(db).ready == 2
