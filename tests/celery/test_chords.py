import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from math import log2
from types import SimpleNamespace

import pytest
from celery import chord, exceptions, group
from celery.app.task import Context
from celery.worker.request import Request

from quorumlog.celery import chords, store
from quorumlog.celery.capture import capture
from tests.celery.helpers import bodies, members_of
from tests.celery.shop import WORKER
from tests.compat.release import Release, in_history
from tests.harness.waiting import WAIT

pytestmark = pytest.mark.slow


class Killed(BaseException):
    pass


@pytest.fixture
def app(new_app):
    return new_app()


@pytest.mark.main_path
def test_chords_end_with_ignored_added_nested_failed_and_large_results(app, new_app, start):
    tasks, polling = app.tasks, new_app(result_backend_transport_options={"poll_chords": True})
    add, echo, total = tasks["add"], tasks["echo"], tasks["total"]
    start(app, WORKER)
    cases = [
        (chord([tasks["ignored"].s(n) for n in range(3)], echo.s()), [0, 1, 2]),
        (chord([tasks["grow"].s("x", 2), echo.s("y")], echo.s()), ["x", "xa", "xaa", "xab", "xb", "xba", "xbb", "y"]),
        (chord([chord([add.s(1, 1), add.s(1, 2)], total.s()), add.s(1, 1) | add.s(1)], echo.s()), [5, 3]),
        (chord([tasks["repeat"].s("x", 6 << 20) for _ in range(3)], tasks["lengths"].s()), [6 << 20] * 3),
        (chord([polling.tasks["add"].s(1, 1)], polling.tasks["total"].s()), 2),
    ]
    failing = [add.s(1, "1"), add.s(1, "1") | add.s(1), add.s(1, "1") | group(add.s(1), add.s(2))]
    failed = [chord([one, add.s(1, 1)], echo.s()).delay() for one in failing]
    results = [signature.delay() for signature, _ in cases]
    assert [one.get(4 * WAIT) for one in results] == [expected for _, expected in cases]
    assert all(isinstance(one.get(WAIT, propagate=False), exceptions.ChordError) for one in failed)
    with pytest.raises(TypeError):
        chord([failing[0]], echo.s()).delay().get(WAIT, interval=WAIT)


@pytest.mark.filterwarnings("ignore::celery.exceptions.CPendingDeprecationWarning")
def test_a_failed_nested_chord_fails_the_outer_one_and_calls_the_errback_once(app):
    echo, total = app.tasks["echo"], app.tasks["total"]
    outer = chord([chord([echo.s(1)], total.s())], total.s())
    outer.link_error(echo.si("errback"))
    result, (message,) = capture(outer)
    (task_id,) = json.loads(chords.tag_of(body := json.loads(message.value)[2]["chord"])["header"])
    app.backend.mark_as_failure(task_id, ValueError(), request=Context(id=task_id, chord=body))
    assert app.AsyncResult(result.id).failed()
    assert bodies(app) == ["errback"]


def test_with_poll_chords_a_chord_needs_no_parts(new_app):
    app = new_app(result_backend_transport_options={"poll_chords": True})
    _, (poller, member) = capture(chord([app.tasks["echo"].s(1)], app.tasks["total"].s()))
    assert "result" in json.loads(poller.value)[1]
    assert chords.tag_of(json.loads(member.value)[2]["chord"]) is None


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(2))
def test_members_that_end_together_and_twice_send_one_body(app, seed):
    """A publisher that has lost its confirm sends a task again, and neither copy is marked as redelivered."""
    rng, sizes = random.Random(seed), [1, 2, 3, 5] * 4
    with ThreadPoolExecutor(10) as threads:
        for size in sizes:
            finish = members_of(app, size)
            list(threads.map(finish, rng.sample([*range(size)] * 2, 2 * size)))
            finish(rng.randrange(size), redelivered=True)
    assert bodies(app) == [list(range(size)) for size in sizes]


def test_only_the_senders_redelivery_takes_over_from_it(app, monkeypatch):
    def kill(*_):
        raise Killed

    finish = members_of(app, 2)
    finish(1)
    with monkeypatch.context() as patch:
        patch.setattr(chords.Member, "_end_chord", kill)
        with pytest.raises(Killed):
            finish(0)
    finish(1, redelivered=True)
    assert bodies(app) == []
    for _ in range(2):
        finish(0, redelivered=True)
    assert bodies(app) == [[0, 1]]


def test_a_lost_pool_process_does_not_pass_for_a_member_that_has_ended(app):
    """Celery acks such a task if its success is stored, which comes before its part."""
    result, (message,) = capture(chord([app.tasks["echo"].s(1)], app.tasks["total"].s()))
    task_id, backend = result.parent.results[0].id, app.backend
    backend.store_result(task_id, 1, "SUCCESS", request=Context(chord=json.loads(message.value)[2]["chord"]))
    if not hasattr(Request, "_success_was_stored"):
        pytest.skip("this Celery always requeues the task")
    assert not Request._success_was_stored(SimpleNamespace(ignore_result=False, task=app.tasks["echo"], id=task_id))
    assert app.AsyncResult(task_id).successful()


def test_a_large_chord_reads_few_keys_for_each_member(app, monkeypatch):
    size, keys, read = 1100, [], store.Store.read
    finish = members_of(app, size)
    monkeypatch.setattr(store.Store, "read", lambda *args, **more: keys.extend(args[1]) or read(*args, **more))
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(finish, reversed(range(size))))  # the last one has the header, so all others search
    assert bodies(app) == [list(range(size))]
    assert len(keys) < 10 * size * log2(size)


def test_members_that_end_at_once_do_not_each_read_all_parts(app, monkeypatch):
    size, keys, read, header = 100, [], store.Store.read, chords.Member._header
    finish, all_written = members_of(app, size), threading.Barrier(size, timeout=WAIT)
    monkeypatch.setattr(chords.Member, "_header", lambda self: (all_written.wait(), header(self))[1])
    monkeypatch.setattr(store.Store, "read", lambda *args, **more: keys.extend(args[1]) or read(*args, **more))
    with ThreadPoolExecutor(size) as threads:
        list(threads.map(finish, range(size)))
    assert bodies(app) == [list(range(size))]
    assert len(keys) < size * size / 2
    assert sum(key.endswith(b"#header") for key in keys) < size / 2


def test_a_member_does_not_share_a_lookup_that_began_before_its_part_was_stored(app, monkeypatch):
    finish, read, header = members_of(app, 2), store.Store.read, chords.Member._header
    has_read, last_has_written = threading.Event(), threading.Event()

    def answer_late(*args):
        found = read(*args)
        has_read.set()
        assert last_has_written.wait(WAIT)
        return found

    monkeypatch.setattr(store.Store, "read", answer_late)
    with ThreadPoolExecutor() as threads:
        first = threads.submit(finish, 0)
        assert has_read.wait(WAIT)
        monkeypatch.setattr(chords.Member, "_header", lambda self: (last_has_written.set(), header(self))[1])
        finish(1)
        first.result()
    assert bodies(app) == [[0, 1]]


def test_get_of_a_chord_makes_no_lookup_for_each_member(app, monkeypatch):
    result, _ = capture(chord([app.tasks["echo"].s(n) for n in range(20)], app.tasks["total"].s()))
    lookups, read = [], store.Store.read
    app.backend.mark_as_done(result.id, 190)
    monkeypatch.setattr(store.Store, "read", lambda *args, **more: lookups.append(args) or read(*args, **more))
    assert result.get(WAIT) == 190
    assert len(lookups) == 2  # the members, and the body


def test_get_looks_for_a_failed_member_with_one_lookup(app, monkeypatch):
    result, _ = capture(chord([app.tasks["echo"].s(n) for n in range(20)], app.tasks["total"].s()))
    lookups, read = [], store.Store.read
    app.backend.mark_as_failure(result.parent.results[-1].id, KeyError())
    monkeypatch.setattr(store.Store, "read", lambda *args: lookups.append(args) or read(*args))
    with pytest.raises(KeyError):
        app.backend.wait_for_pending(result, timeout=WAIT, on_interval=result.parent.maybe_throw)
    assert len(lookups) == 2  # and one for the body


def test_a_countdown_beyond_result_expires_is_warned_of(new_app, caplog):
    app = new_app(result_expires=3600)
    for seconds in 3000, 4000:
        capture(chord([app.tasks["echo"].s(1).set(countdown=seconds)], app.tasks["total"].s()))
        assert ("result_expires" in caplog.text) == (seconds > 3600)


OLD_PROCESS = """
import sys
from celery import Celery, chord
app = Celery(broker=sys.argv[1], backend=sys.argv[2])
assert not hasattr(app.backend, "store")
header = [app.signature("add", (1, n)) for n in range(3)]
values = [chord(header, app.signature("total"))().get(60), app.AsyncResult(sys.argv[3]).get(60)]
app.backend.mark_as_done("old", values)
"""


@pytest.mark.skipif(not in_history(), reason="needs the git history")
def test_release_0_5_shares_results_and_its_chords_end(app, start, tmp_path):
    (folder := tmp_path / "0.5").mkdir()
    (folder / "old_process.py").write_text(OLD_PROCESS)
    start(app, WORKER)
    member = chord([app.tasks["echo"].s(7)], app.tasks["total"].s()).delay().parent.results[0]
    Release(folder, "0.5").run("old_process", app.conf.broker_url, app.conf.result_backend, member.id)
    assert app.AsyncResult("old").get(WAIT) == [6, 7]
