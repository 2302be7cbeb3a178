import json
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Signature, chord, exceptions, group
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from kombu.exceptions import EncodeError

import quorumlog
from quorumlog.celery import enqueue, store
from quorumlog.cli.main import main
from quorumlog.sql import relay
from quorumlog.util.clock import wall_ms
from tests.harness.cluster import Cluster
from tests.harness.waiting import WAIT, until
from tests.integrations.celery.shop import WORKER, connect

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ROLE = "--role admin --any /shop/* --any shop.*"


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("pool", ["gevent", "threads", "prefork", "solo"])
def test_results_progress_groups_and_chords(new_app, start, tmp_path, pool):
    app, other = new_app(), new_app()
    add, total = app.tasks["add"], app.tasks["total"]
    start(app, f"{WORKER} -P {pool}")
    add.delay(0, 0).get(4 * WAIT)  # the worker has started
    summed, failed = (chord([add.s(1, 1), add.s(2, two)], total.s()).delay() for two in (2, "2"))
    (many := group(add.s(n, n) for n in range(20)).delay()).save()
    assert other.GroupResult.restore(many.id, app=other).get(WAIT) == list(range(0, 40, 2))

    seen, release = [], tmp_path / "release"
    app.tasks["report"].delay(str(release)).get(WAIT, on_message=lambda meta: (seen.append(meta), release.touch()))
    assert [(one["status"], one["result"]) for one in seen] == [("PROGRESS", {"done": 1}), ("SUCCESS", None)]
    with pytest.raises(TypeError):
        (add.s(1, "1") | add.s(1) | group(add.s(1), add.s(2))).delay().get(WAIT)
    assert len(app.tasks["repeat"].delay("x", 2 << 20).get(WAIT)) == 2 << 20
    with pytest.raises(EncodeError) as raised:
        app.tasks["repeat"].delay("x", 17 << 20).get(WAIT)
    assert "max.message.bytes" not in str(raised.value)  # it cannot be raised that far
    assert isinstance(failed.get(WAIT, propagate=False), exceptions.ChordError)
    assert other.AsyncResult(summed.id).get(WAIT) == 6
    summed.forget()
    assert other.AsyncResult(summed.id).state == "PENDING"


def test_a_success_is_stored_in_one_round_as_celery_would_store_it(new_app, monkeypatch):
    backend, lookups, read = new_app(result_extended=True).backend, [], store.Store.read
    request = Context(task="add", args=[1, 1], group="g", delivery_info={"redelivered": False})
    KeyValueStoreBackend._store_result(backend, "old", 2, "SUCCESS", request=request)  # as release 0.5 does
    monkeypatch.setattr(store.Store, "read", lambda *args: lookups.append(args) or read(*args))
    backend.mark_as_done("new", 2, request=request)
    assert not lookups
    backend.mark_as_done("new", 3, request=Context(delivery_info={"redelivered": True}))
    backend.mark_as_failure("new", ValueError(), request=request)
    old, new = (json.loads(backend.get(backend.get_key_for_task(one))) for one in ("old", "new"))
    assert new == old | {"task_id": "new", "date_done": new["date_done"]}


def test_get_wakes_without_polling(new_app, monkeypatch):
    monkeypatch.setattr("quorumlog.celery.backend.sleep", (pauses := []).append)
    app, seen = new_app(), []
    app.backend.mark_as_started("a")
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(app.AsyncResult("a").get, WAIT, interval=WAIT, on_message=seen.append)
        until(lambda: seen)
        app.backend.mark_as_done("a", 1)
        assert waiting.result() == 1
    assert pauses == [0]
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("b").get(0.01)


def test_a_group_may_have_more_tasks_than_a_lookup_has_keys(new_app):
    backend, ids = new_app().backend, [str(n) for n in range(2500)]
    for one in ids[::400]:
        backend.mark_as_done(one, one)
    found = {one: meta["result"] for one, meta in backend.get_many(ids, max_iterations=1)}
    assert found == {one: one for one in ids[::400]}


def test_a_chord_is_polled_with_one_lookup(new_app, monkeypatch):
    app, lookups, joined, read = new_app(), [], [], store.Store.read
    header = [app.AsyncResult(str(n)).as_tuple() for n in range(5)]
    for n in range(5):
        app.backend.mark_as_done(str(n), n)
    monkeypatch.setattr(store.Store, "read", lambda *args: lookups.append(args) or read(*args))
    monkeypatch.setattr(Signature, "delay", lambda _, values: joined.append(values))
    app.tasks["celery.chord_unlock"]("group", app.tasks["total"].s(), result=header)
    assert joined == [[0, 1, 2, 3, 4]]
    assert len(lookups) == 1


def test_results_expire_as_their_writer_says_and_retention_only_grows(new_app, client, name, caplog, monkeypatch):
    for expires, retention in (3600, "3600000"), (7200, "7200000"), (600, "7200000"), (None, "-1"):
        caplog.clear()
        new_app(result_expires=expires).backend.mark_as_done(str(expires), 1)
        assert client.topics.describe(name).configs["retention.ms"] == retention
        assert ("result_expires" in caplog.text) == (expires == 600)
    monkeypatch.setattr(store, "wall_ms", lambda: wall_ms() + 3601_000)
    reader = new_app(result_expires=1)
    assert [one for one in ("600", "3600", "7200", "None") if reader.AsyncResult(one).ready()] == ["7200", "None"]


def test_the_topic_can_grow_or_be_deleted(new_app, client, name):
    backend = new_app().backend
    for one in "abcdef":
        backend.mark_as_done(one, 1)
    client.topics.add_partitions(name, total=4)
    reader = new_app()
    assert all(reader.AsyncResult(one).ready() for one in "abcdef")
    client.topics.delete(name)
    backend.mark_as_done("a", 2)
    assert reader.AsyncResult("a").get(WAIT) == 2


def test_a_topic_that_is_not_compacted_is_left_alone(new_app, client, name):
    client.topics.create(name)
    result = new_app(result_expires=None).AsyncResult("a")
    for use in result.forget, result.get:
        with pytest.raises(quorumlog.InvalidRequest, match="compact"):
            use()
    assert not client.topics.describe(name).configs


def test_a_worker_and_get_wait_through_an_outage(new_app, cluster, monkeypatch, caplog):
    monkeypatch.setattr(store, "TIMEOUT_SECONDS", 1.0)
    app = new_app()
    app.backend.store_result("a", None, "STARTED", request=Context())
    caplog.clear()
    monkeypatch.setattr(store.Store.read, "__defaults__", (None, 0, 0.2))
    monkeypatch.setattr("quorumlog.celery.backend._ANSWER_SECONDS", 0.2)
    cluster.kill(1)
    with ThreadPoolExecutor() as threads:
        try:
            waiting = threads.submit(app.AsyncResult("a").get, WAIT)
            storing = threads.submit(app.backend.mark_as_done, "a", 1, request=app.tasks["add"].request)
            with pytest.raises(exceptions.TimeoutError):
                app.AsyncResult("a").get(0.01)
            until(lambda: "task a" in caplog.text, "a failed attempt")
        finally:
            cluster.restart(1)
        storing.result()
        assert waiting.result() == 1


@pytest.mark.sweep(quick=0)
def test_the_guides_role_is_enough(new_app, db, start, monkeypatch):
    with Cluster(1) as secured, secured.connect() as admin:
        admin.amqp.create_vhost("shop")
        admin.users.create("admin", "secret")
        admin.users.create("shop", "a/b@c")
        assert main(["acl", "add", "shop", *ROLE.split(), "-b", secured.bootstrap]) == 0
        admin.acls.enable(admin="admin")
        login, results = "shop:a%2Fb%40c", f"{secured.bootstrap}/shop.results"
        app = new_app(f"amqp://{login}@{secured.amqp_addresses[0]}/shop", f"quorumlog://{login}@{results}")
        start(app, WORKER)
        assert chord([app.tasks["add"].s(1, 1)], app.tasks["total"].s()).delay().get(4 * WAIT) == 2
        with db:
            result = enqueue(db, app.tasks["add"].s(1, 2))
        with quorumlog.connect(secured.bootstrap, user="shop", password="a/b@c") as client:
            assert relay(client, connect, name="shop", until_idle=True) == 1
        with pytest.raises((quorumlog.AuthenticationFailed, quorumlog.NotAuthorized)):
            new_app(backend=f"quorumlog://{results}").AsyncResult(result.id).get(WAIT)
        monkeypatch.setenv("QUORUMLOG_USER", "shop")
        monkeypatch.setenv("QUORUMLOG_PASSWORD", "a/b@c")
        assert new_app(backend=f"quorumlog://{results}").AsyncResult(result.id).get(WAIT) == 3


def test_urls(new_app):
    app = new_app(backend="quorumlog://shop:se@cret@localhost:1,[::1]:2/results")
    assert pickle.loads(pickle.dumps(app.backend)).as_uri() == "quorumlog://shop:**@localhost:1,[::1]:2/results"
    for wrong in "localhost:99999", "localhost/a b", "localhost/a/b", "localhost?tls=1", "localhost;quorumlog://[::1]":
        with pytest.raises(exceptions.ImproperlyConfigured) as raised:
            new_app(backend=f"quorumlog://shop:secret@{wrong}")
        assert "secret" not in str(raised.value)
