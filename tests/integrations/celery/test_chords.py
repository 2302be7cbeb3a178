"""Chords end once, with few lookups. The tasks are those of shop.py.

A chord runs its *members*, and then its *body* with their results. A member that ends stores its result as a *part*,
and looks for the other parts. The *header* lists the members; only the last member's message has it. The member that
publishes the body is the *sender*. `capture` returns a signature's result and messages, and publishes nothing.
"""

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
from tests.harness.waiting import WAIT
from tests.integrations.celery.helpers import chord_body_of, new_chord, take_bodies
from tests.integrations.celery.shop import WORKER

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Killed(BaseException):
    """Stands for the death of a worker's process, so `except Exception` must not catch it."""


def record_lookups(monkeypatch):
    """Return a list to which each later lookup in the result topic adds its list of keys."""
    lookups = []
    read = store.Store.read

    def recording_read(self, keys, *args, **options):
        lookups.append(list(keys))
        return read(self, keys, *args, **options)

    monkeypatch.setattr(store.Store, "read", recording_read)
    return lookups


def after_each_part_is_stored(monkeypatch, action):
    """Make each member call `action` after it has stored its part, just before it looks up the header."""
    read_header = chords.Member._header

    def act_and_read_header(self):
        action()
        return read_header(self)

    monkeypatch.setattr(chords.Member, "_header", act_and_read_header)


@pytest.fixture
def app(new_app):
    return new_app()


def test_chords_end_with_ignored_added_nested_failed_and_large_results(app, new_app, start):
    tasks = app.tasks
    polling = new_app(result_backend_transport_options={"poll_chords": True})
    add = tasks["add"]
    echo = tasks["echo"]
    total = tasks["total"]
    start(app, WORKER)
    cases = [  # each is a chord and its result
        # Members with ignore_result.
        (chord([tasks["ignored"].s(n) for n in range(3)], echo.s()), [0, 1, 2]),
        # A member that adds members, two levels deep.
        (chord([tasks["grow"].s("x", 2), echo.s("y")], echo.s()), ["x", "xa", "xaa", "xab", "xb", "xba", "xbb", "y"]),
        # A chord and a chain as members.
        (chord([chord([add.s(1, 1), add.s(1, 2)], total.s()), add.s(1, 1) | add.s(1)], echo.s()), [5, 3]),
        # Results of 6 MiB each.
        (chord([tasks["repeat"].s("x", 6 << 20) for _ in range(3)], tasks["lengths"].s()), [6 << 20] * 3),
        # A chord from an app that uses Celery's polling.
        (chord([polling.tasks["add"].s(1, 1)], polling.tasks["total"].s()), 2),
    ]
    # 1 + "1" raises TypeError: alone, at the start of a chain, and before a group.
    failing = [add.s(1, "1"), add.s(1, "1") | add.s(1), add.s(1, "1") | group(add.s(1), add.s(2))]
    failed = [chord([one, add.s(1, 1)], echo.s()).delay() for one in failing]
    results = [signature.delay() for signature, _ in cases]
    assert [one.get(4 * WAIT) for one in results] == [expected for _, expected in cases]
    assert all(isinstance(one.get(WAIT, propagate=False), exceptions.ChordError) for one in failed)
    with pytest.raises(TypeError):
        chord([failing[0]], echo.s()).delay().get(WAIT, interval=WAIT)


@pytest.mark.filterwarnings("ignore::celery.exceptions.CPendingDeprecationWarning")
def test_a_failed_nested_chord_fails_the_outer_one_and_calls_the_errback_once(app):
    echo = app.tasks["echo"]
    total = app.tasks["total"]
    outer = chord([chord([echo.s(1)], total.s())], total.s())
    outer.link_error(echo.si("errback"))
    result, (message,) = capture(outer)
    body = chord_body_of(message)
    (task_id,) = json.loads(chords.tag_of(body)["header"])
    app.backend.mark_as_failure(task_id, ValueError(), request=Context(id=task_id, chord=body))
    assert app.AsyncResult(result.id).failed()
    assert take_bodies(app) == ["errback"]


def test_with_poll_chords_a_chord_needs_no_parts(new_app):
    app = new_app(result_backend_transport_options={"poll_chords": True})
    _, (poller, member) = capture(chord([app.tasks["echo"].s(1)], app.tasks["total"].s()))
    assert "result" in json.loads(poller.value)[1]  # the kwargs of Celery's polling task
    assert chords.tag_of(chord_body_of(member)) is None


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(2))
def test_members_that_end_together_and_twice_send_one_body(app, seed):
    """A publisher that has lost its confirm sends a task again, and neither copy is marked as redelivered."""
    rng = random.Random(seed)
    sizes = [1, 2, 3, 5] * 4
    with ThreadPoolExecutor(10) as threads:
        for size in sizes:
            finish = new_chord(app, size)
            each_member_twice = rng.sample([*range(size)] * 2, 2 * size)
            list(threads.map(finish, each_member_twice))
            finish(rng.randrange(size), redelivered=True)
    assert take_bodies(app) == [list(range(size)) for size in sizes]


def test_if_the_sender_dies_only_its_own_redelivery_sends_the_body(app, monkeypatch):
    def kill(*_):
        raise Killed

    finish = new_chord(app, 2)
    finish(1)
    with monkeypatch.context() as patch:
        patch.setattr(chords.Member, "_end_chord", kill)
        with pytest.raises(Killed):
            finish(0)
    finish(1, redelivered=True)
    assert take_bodies(app) == []
    for _ in range(2):
        finish(0, redelivered=True)
    assert take_bodies(app) == [[0, 1]]


def test_a_lost_pool_process_does_not_pass_for_a_member_that_has_ended(app):
    """Celery acks such a task if its success is stored, which comes before its part."""
    result, (message,) = capture(chord([app.tasks["echo"].s(1)], app.tasks["total"].s()))
    task_id = result.parent.results[0].id
    app.backend.store_result(task_id, 1, "SUCCESS", request=Context(chord=chord_body_of(message)))
    if not hasattr(Request, "_success_was_stored"):
        pytest.skip("this Celery always requeues the task")
    assert not Request._success_was_stored(SimpleNamespace(ignore_result=False, task=app.tasks["echo"], id=task_id))
    assert app.AsyncResult(task_id).successful()


@pytest.mark.sweep(quick=0)
def test_a_large_chord_reads_few_keys_for_each_member(app, monkeypatch):
    size = 400
    finish = new_chord(app, size)
    lookups = record_lookups(monkeypatch)
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(finish, reversed(range(size))))  # the last one has the header, so all others search
    assert take_bodies(app) == [list(range(size))]
    assert sum(map(len, lookups)) < 10 * size * log2(size)


def test_members_that_end_at_once_do_not_each_read_all_parts(app, monkeypatch):
    size = 100
    finish = new_chord(app, size)
    all_written = threading.Barrier(size, timeout=WAIT)
    after_each_part_is_stored(monkeypatch, all_written.wait)
    lookups = record_lookups(monkeypatch)
    with ThreadPoolExecutor(size) as threads:
        list(threads.map(finish, range(size)))
    assert take_bodies(app) == [list(range(size))]
    keys = [key for lookup in lookups for key in lookup]
    assert len(keys) < size * size / 2
    assert sum(key.endswith(b"#header") for key in keys) < size / 2


def test_a_member_does_not_share_a_lookup_that_began_before_its_part_was_stored(app, monkeypatch):
    finish = new_chord(app, 2)
    read = store.Store.read
    has_read = threading.Event()
    last_has_written = threading.Event()

    def answer_late(*args):
        found = read(*args)
        has_read.set()
        assert last_has_written.wait(WAIT)
        return found

    monkeypatch.setattr(store.Store, "read", answer_late)
    with ThreadPoolExecutor() as threads:
        first = threads.submit(finish, 0)
        assert has_read.wait(WAIT)
        after_each_part_is_stored(monkeypatch, last_has_written.set)
        finish(1)
        first.result()
    assert take_bodies(app) == [[0, 1]]


def test_get_of_a_chord_makes_no_lookup_for_each_member(app, monkeypatch):
    result, _ = capture(chord([app.tasks["echo"].s(n) for n in range(20)], app.tasks["total"].s()))
    app.backend.mark_as_done(result.id, 190)  # the sum of the members' results
    lookups = record_lookups(monkeypatch)
    assert result.get(WAIT) == 190
    assert len(lookups) == 2  # the members, and the body


def test_get_looks_for_a_failed_member_with_one_lookup(app, monkeypatch):
    result, _ = capture(chord([app.tasks["echo"].s(n) for n in range(20)], app.tasks["total"].s()))
    app.backend.mark_as_failure(result.parent.results[-1].id, KeyError())
    lookups = record_lookups(monkeypatch)
    with pytest.raises(KeyError):
        app.backend.wait_for_pending(result, timeout=WAIT, on_interval=result.parent.maybe_throw)
    assert len(lookups) == 2  # the members, and the body
