"""No task or chord waits or repeats for ever in silence. The tasks are those of shop.py.

A chord runs its *members*, and then its *body*. A member that ends stores its result as a *part*. Records expire after
`result_expires`, so each process has a *keeper* that *renews* those of unfinished chords, by writing them again. It
fails a chord of which no worker has had a member for too long. The key `#sent` says that a chord is over.
"""

import os
import signal

import pytest
from celery import chord, exceptions, states
from celery.app.task import Context

from quorumlog.celery import chords, keeper
from quorumlog.celery.capture import capture
from quorumlog.celery.crashes import CRASHES_MAX
from quorumlog.celery.store import Store
from tests.harness.waiting import WAIT, until
from tests.integrations.celery.helpers import chord_body_of, lines, new_chord, take_bodies
from tests.integrations.celery.shop import WORKER

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(400)]

HOUR_MS = 3_600_000
EXPIRES_IN_AN_HOUR = {"result_expires": 3600}
"""With this, keeper.PATIENCE_EXPIRIES is in hours: how long a chord may go without any worker having a member."""
QUICK_LOSS = {"worker_lost_wait": 0.1}
"""Makes a worker report the death of a pool process without Celery's usual delay."""


@pytest.mark.sweep(quick=0)
def test_a_task_that_crashes_its_process_fails_with_its_chord_after_a_few_runs_on_any_workers(new_app, start, tmp_path):
    app = new_app()
    tasks = app.tasks
    recovers = tasks["crash"].delay("recovers", times=CRASHES_MAX, first_sleeps=True)
    deployed = start(app, WORKER, **QUICK_LOSS)
    (child,) = until(lambda: lines(tmp_path / "recovers"))
    deployed.terminate()
    os.kill(int(child), signal.SIGTERM)  # a deploy signals all processes, and must use no attempt
    deployed.wait(WAIT)
    for _ in range(2):
        start(app, WORKER, **QUICK_LOSS)
    killed = tasks["crash"].delay("killed")
    exited = tasks["crash"].delay("exited", exit_code=3)
    body = tasks["echo"].s().on_error(tasks["note"].si("errors", "error"))
    joined = chord([tasks["crash"].s("member"), tasks["echo"].s(1)], body).delay()
    for result in killed, exited:
        assert isinstance(result.get(4 * WAIT, propagate=False), exceptions.WorkerLostError)
    assert recovers.get(4 * WAIT) == "survived"
    assert isinstance(joined.get(4 * WAIT, propagate=False), exceptions.ChordError)
    assert until(lambda: lines(tmp_path / "errors")) == ["error"]
    assert {len(lines(tmp_path / name)) for name in ("killed", "exited", "member")} == {CRASHES_MAX}


@pytest.mark.sweep(quick=0)
def test_a_task_that_expires_in_its_queue_is_revoked_and_fails_its_chord(new_app, start):
    app = new_app()
    echo = app.tasks["echo"]
    late = echo.s(1).set(expires=0)
    alone = late.clone().delay()
    chained = (late.clone() | echo.s()).delay()
    joined = [chord([echo.s(0), member], echo.s()).delay() for member in (late.clone(), late.clone() | echo.s())]
    dropped = echo.apply_async([1], expiration=0)  # the program has asked for a time to live
    start(app, WORKER)
    for one in joined:
        one.get(4 * WAIT, propagate=False)
    assert [one.state for one in joined] == [states.FAILURE] * 2
    assert [one.state for one in (alone, chained, dropped)] == [states.REVOKED, states.REVOKED, states.PENDING]


def outlast_retention(app):
    """Return when all that the result topic holds now has been deleted."""
    offset = app.backend.store.write(b"probe", b"")

    def first_offset():
        return next((record.offset for record in app.backend.store.scan()), offset + 1)

    until(lambda: first_offset() > offset, "retention", 0.25, seconds=4 * WAIT)


def test_a_chord_that_outlasts_result_expires_runs_its_body(new_app):
    app = new_app(result_expires=3)
    finish = new_chord(app, 3)
    finish(0)
    outlast_retention(app)
    finish(1)
    finish(2)
    assert take_bodies(app) == [[0, 1, 2]]


@pytest.mark.sweep(quick=0)
def test_a_slow_chord_outlives_the_pool_processes_that_ran_its_members(new_app, start, tmp_path):
    app = new_app(result_expires=9)
    start(app, f"{WORKER} --max-tasks-per-child 1", result_expires=9)
    patience = 4 * WAIT  # a pool process may wait 30 s before it exits, and Celery 5 s more before it replaces it
    app.tasks["echo"].delay(0).get(patience)
    result = chord([app.tasks["echo"].s(1), app.tasks["report"].s("release")], app.tasks["echo"].s()).delay()
    result.parent.results[0].get(patience)
    app.tasks["echo"].delay(0).get(patience)  # it runs after the member has stored its part
    outlast_retention(app)
    (tmp_path / "release").touch()  # the task `report` waits for this file
    assert result.get(patience) == [1, None]


@pytest.mark.sweep(quick=0)
def test_a_chord_runs_its_body_when_workers_return_after_its_results_have_expired(new_app, start):
    app = new_app(result_expires=3)
    echo = app.tasks["echo"]
    result = chord([echo.s(1), echo.s(2).set(queue="later")], echo.s()).delay()
    first = start(app, f"{WORKER} -P threads", result_expires=3)
    until(lambda: any(one.copies for one in app.backend.keeper._saved.read().values()), pause=0.25, seconds=4 * WAIT)
    first.kill()
    outlast_retention(app)
    start(app, f"{WORKER} -P threads -Q celery,later", result_expires=3)
    assert result.get(4 * WAIT) == [1, 2]
    until(lambda: not app.backend.keeper._saved.read(), pause=0.25)


class SlowChord:
    """Plays a worker with the members of one chord, and moves its keeper's clock."""

    def __init__(self, app, monkeypatch, size):
        echo = app.tasks["echo"]
        self.backend = app.backend
        self.monkeypatch = monkeypatch
        self.result, self.messages = capture(
            chord([echo.s(n) for n in range(size)], echo.s().on_error(echo.si("errback")))
        )
        self.began_ms = keeper.wall_ms()

    def request(self, number, **more):
        body = chord_body_of(self.messages[number])
        return Context(id=self.result.parent.results[number].id, chord=body, acknowledged=False, **more)

    def receive(self, number):
        """Let the keeper know of a member that waits or runs. It refers to the request only weakly, so keep it."""
        request = self.request(number)
        member = chords.Member(self.backend, request.chord, chords.tag_of(request.chord), request.id)
        self.backend.keeper.watch(member, request)
        return request

    def finish(self, number, result=None, redelivered=False):
        request = self.request(number, delivery_info={"redelivered": redelivered})
        self.backend.mark_as_done(request.id, result or number, request=request)

    def tend_after(self, hours):
        """Set the clock to that long after the chord began, and let the keeper do its periodic work once."""
        self.monkeypatch.setattr(keeper, "wall_ms", lambda: self.began_ms + int(hours * HOUR_MS))
        self.backend.keeper.tend()

    def renewed(self):
        """What follows the "#" in the key of each renewed record, such as b"sent"."""
        return [one.key.rpartition(b"#")[2] for one in self.backend.store.scan() if chords.is_renewed(one)]


def test_a_chord_is_kept_without_a_scan_while_a_worker_has_its_last_member(new_app, monkeypatch):
    app = new_app(**EXPIRES_IN_AN_HOUR)
    slow = SlowChord(app, monkeypatch, size=2)
    _waiting = slow.receive(1)
    slow.finish(0, "large" * 200)  # too large for its part, so it gets a key "#result"
    with monkeypatch.context() as patched:
        patched.delattr(Store, "scan")  # a scan would now fail
        # The second time is past the keeper's patience, but a worker still has a member.
        for hours in 0.5, 1 + keeper.PATIENCE_EXPIRIES:
            slow.tend_after(hours)
    assert slow.renewed().count(b"result") == 2  # once for each `tend_after`
    slow.finish(1)
    assert take_bodies(app) == [["large" * 200, 1]]


def test_a_chord_is_known_to_have_ended_while_a_member_runs_for_a_second_time(new_app, monkeypatch):
    slow = SlowChord(new_app(**EXPIRES_IN_AN_HOUR), monkeypatch, size=1)
    repeated = slow.receive(0)
    slow.finish(0)  # the member's first run ends the chord
    slow.tend_after(0.5)  # renews `#sent`, because the repeat is unacknowledged
    repeated.acknowledged = True
    slow.tend_after(1)  # forgets the chord, and renews nothing
    assert slow.renewed() == [b"sent"]


def test_a_chord_whose_first_member_ends_after_result_expires_runs_its_body(new_app, monkeypatch):
    app = new_app(**EXPIRES_IN_AN_HOUR)
    finish = new_chord(app, 2)
    later_ms = keeper.wall_ms() + 2 * HOUR_MS
    monkeypatch.setattr(keeper, "wall_ms", lambda: later_ms)
    finish(0)
    app.backend.keeper.tend()
    assert sum(map(chords.is_renewed, app.backend.store.scan())) == 1
    finish(1)
    assert take_bodies(app) == [[0, 1]]


@pytest.mark.filterwarnings("ignore::celery.exceptions.CPendingDeprecationWarning")
@pytest.mark.parametrize(("was_watched", "redelivered"), [(True, False), (False, False), (False, True)])
def test_a_chord_that_cannot_end_fails_once_with_the_cause(new_app, monkeypatch, was_watched, redelivered):
    """A redelivered member stores its part by another path, which must have the same outcome."""
    app = new_app(**EXPIRES_IN_AN_HOUR)
    slow = SlowChord(app, monkeypatch, size=3)
    slow.finish(0, redelivered=redelivered)
    # If the chord went unwatched for longer than result_expires, the keeper waits only twice the unwatched time.
    first_hour = 0.5 if was_watched else 2
    patience_hours = keeper.PATIENCE_EXPIRIES if was_watched else 2 * first_hour
    slow.tend_after(first_hour)
    slow.tend_after(first_hour + patience_hours - 0.5)
    assert slow.result.state == states.PENDING
    slow.tend_after(first_hour + patience_hours + 0.1)
    assert "result_expires" in str(app.AsyncResult(slow.result.id).result)
    # Late members neither run the body nor fail the chord again.
    slow.finish(1)
    slow.tend_after(first_hour + patience_hours + 1)
    slow.finish(2)
    assert take_bodies(app) == ["errback"]


@pytest.mark.filterwarnings("ignore::celery.exceptions.CPendingDeprecationWarning")
def test_a_worker_that_has_seen_no_member_fails_a_chord_that_cannot_end(new_app, monkeypatch):
    stopped = new_app(**EXPIRES_IN_AN_HOUR)
    slow = SlowChord(stopped, monkeypatch, size=2)
    slow.finish(0)
    stopped.backend.keeper.save_before_exit()
    stopped.backend.close()
    other_app = new_app(**EXPIRES_IN_AN_HOUR)
    other_app.main = "other"
    assert not other_app.backend.keeper._saved.read()
    app = new_app(**EXPIRES_IN_AN_HOUR)
    slow.backend = app.backend
    app.backend.keeper.start_adopting()
    for hours in 0.5, 1 + keeper.PATIENCE_EXPIRIES:
        slow.tend_after(hours)
    assert app.AsyncResult(slow.result.id).state == states.FAILURE
    assert take_bodies(app) == ["errback"]


def test_two_chords_whose_members_share_an_id_run_once_each_if_their_sender_runs_twice(new_app, start, tmp_path):
    app = new_app()
    start(app, WORKER, **QUICK_LOSS)
    (tmp_path / "crash").touch()  # makes the task die once, after it has sent both chords
    app.tasks["send_two_chords"].delay().get(4 * WAIT)
    until(lambda: len(lines(tmp_path / "members")) == 4)  # each chord has one member, which is sent twice
    for _ in range(3):  # what the members have sent is ahead of these
        app.tasks["echo"].delay(0).get(WAIT)
    until(lambda: len(lines(tmp_path / "bodies")) >= 2)
    assert sorted(lines(tmp_path / "bodies")) == ["first", "second"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_member_that_is_skipped_as_a_duplicate_still_ends_its_chord(new_app, start, tmp_path, pool):
    """The task `add_one` returns "adder", and adds a member that returns "added". Each notes its run in `members`."""
    app = new_app()
    (tmp_path / "die-before-part").touch()  # makes it die once, after its success is stored and before its part is
    result = chord([app.tasks["add_one"].s()], app.tasks["echo"].s()).delay()
    settings = QUICK_LOSS | {"worker_deduplicate_successful_tasks": True}
    worker = start(app, f"{WORKER} -P {pool}", **settings)
    if pool == "solo":  # there the task's death ends the whole worker
        worker.wait(WAIT)
        start(app, f"{WORKER} -P {pool}", **settings)
    assert result.get(4 * WAIT) == ["adder", "added"]
    assert lines(tmp_path / "members") == ["adder", "added"]
