"""The result backend `quorumlog://`."""

import os
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial
from math import inf
from typing import Any, override

from kombu.utils.encoding import bytes_to_str

from celery import Signature, exceptions, signals, states
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.result import AsyncResult, ResultSet, result_from_tuple
from quorumlog.celery import chords
from quorumlog.celery.deduplication import watch_redelivered_member
from quorumlog.celery.groups import unread_members
from quorumlog.celery.keeper import ChordKeeper
from quorumlog.celery.saved_chords import TOPIC_SUFFIX, SavedChords
from quorumlog.celery.settings import configure
from quorumlog.celery.store import TIMEOUT_SECONDS, Store, through_outages, value_of
from quorumlog.celery.url import Url
from quorumlog.errors import Retriable
from quorumlog.proto.rows import KEYS_MAX
from quorumlog.records import Record
from quorumlog.util.clock import monotonic, sleep

_Meta = dict[str, Any]
_INTERVAL_SECONDS = 0.5
_ANSWER_SECONDS = 2.0
"""A lookup gets this long, however short the timeout of `get` is."""
_IN_CHORD = "in_chord"
_ADDED = "chord_members_added"
_read_ahead: ContextVar[dict[bytes, bytes | None] | None] = ContextVar("read_ahead", default=None)

_keepers: weakref.WeakKeyDictionary[Backend, ChordKeeper] = weakref.WeakKeyDictionary()
"""Those of this process. A forked child starts without any, as it has none of their threads."""


def _watch_received_member(request: Any, **_: object) -> None:
    """Receives the signal `task_received`, in a worker's main process, which outlives those of its pool."""
    backend = request.task.backend
    if not isinstance(backend, Backend):
        return
    for body in chords.bodies_ahead(request._payload[2] or {}):
        if (tag := chords.tag_of(body)) and backend.keeper is not None:
            backend.keeper.watch(chords.Member(backend, body, tag, request.id), request)


def _adopt_chords(sender: Any, **_: object) -> None:
    """Receives the signal `worker_ready`."""
    backend = sender.app.backend
    if isinstance(backend, Backend) and backend.keeper is not None:
        backend.keeper.start_adopting()


def _save_chords(**_: object) -> None:
    """Receives the signals for the end of a worker, and of a process of its pool."""
    for keeper in list(_keepers.values()):
        keeper.save_before_exit()


os.register_at_fork(after_in_child=_keepers.clear)
signals.task_received.connect(watch_redelivered_member)
signals.task_received.connect(_watch_received_member)
signals.worker_ready.connect(_adopt_chords)
signals.worker_process_shutdown.connect(_save_chords)
signals.worker_shutdown.connect(_save_chords)


class Backend(KeyValueStoreBackend):
    """Keeps the states and results of tasks in a compacted topic."""

    supports_autoexpire = supports_native_join = supports_result_compression = True
    supports_eventlet = False

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url or "quorumlog://", expires_type=float, **options)
        self._url = Url(self.url)
        self.thread_safe = True  # or Celery creates one, with its connections, for each thread and greenlet
        configure(app)

    @cached_property
    def store(self) -> Store:
        """The result topic, connected on first use."""
        return Store(self._url.connect(), self._url.topic, self.expires)

    @property
    def keeper(self) -> ChordKeeper | None:
        """This process's keeper of slow chords, or None if results never expire."""
        if not self.expires:
            return None
        if self not in _keepers:
            saved = SavedChords(self, self.store.beside(TOPIC_SUFFIX))
            _keepers.setdefault(self, ChordKeeper(self.store, saved, self.expires))
        return _keepers[self]

    def close(self) -> None:
        """Close the connections. The next use opens new ones."""
        if (keeper := _keepers.pop(self, None)) is not None:
            keeper.stop()
        if (store := self.__dict__.pop("store", None)) is not None:
            store.close()

    @override
    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    @override
    def as_uri(self, include_password: bool = False) -> str:
        return str(self.url) if include_password else self._url.without_password

    @override
    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, Retriable)

    @override
    def get(self, key: bytes) -> bytes | None:
        known = _read_ahead.get() or self._chord_header()
        return known.pop(key) if key in known else self.mget([key])[0]

    def _chord_header(self) -> dict[bytes, bytes | None]:
        """In the task that polls a chord, read all its results together. Celery asks for them one by one."""
        task = self.app.current_task
        if task is None or task.name != "celery.chord_unlock":
            return {}
        header: dict[bytes, bytes | None] | None = task.request.get("quorumlog_header")
        if header is None:
            results = (result_from_tuple(one, self.app) for one in task.request.kwargs["result"])
            keys = [self.get_key_for_task(one.id) for one in results]
            header = task.request.quorumlog_header = dict(zip(keys, self.mget(keys), strict=True))
        return header

    @override
    def mget(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [value_of(record) for record in self.store.read(keys)]

    @override
    def set(self, key: bytes, value: bytes | str) -> None:
        self.store.write(key, value)

    @override
    def delete(self, key: bytes) -> None:
        self.store.write(key, None)

    @override
    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **options: Any
    ) -> Any:
        """In a worker, wait through an outage. After an error, Celery would ack the task without its result."""
        if _is_first_success(state, request):  # Celery reads first, so that nothing replaces a success
            meta = self._get_result_meta(result, state, traceback, request) | {"task_id": bytes_to_str(task_id)}
            write = partial(self.set, self.get_key_for_task(task_id), self.encode(meta))
        else:
            write = partial(super()._store_result, task_id, result, state, traceback, request, **options)
        retries = 0 if request is None or self.always_retry else self.max_retries
        through_outages(f"store the state of task {task_id}", write, Retriable, retries)
        return result

    @override
    def _get_result_meta(self, result: Any, state: str, traceback: Any, request: Any, **options: Any) -> _Meta:
        meta: _Meta = super()._get_result_meta(result, state, traceback, request, **options)
        if tag := chords.tag_of(getattr(request, "chord", None)):
            meta[_IN_CHORD] = True
            if "added" in tag:
                meta[_ADDED] = tag["added"]
        return meta

    @override
    def mark_as_revoked(
        self,
        task_id: str,
        reason: str = "",
        request: Any = None,
        store_result: bool = True,
        state: str = states.REVOKED,
    ) -> None:
        """Also revoke the rest of the task's chain, for whose end a caller or a chord would wait for ever."""
        super().mark_as_revoked(task_id, reason, request, store_result, state)
        if chain := getattr(request, "chain", None):
            error = exceptions.TaskRevokedError(reason)
            self.mark_as_failure(task_id, error, request=Context(chain=chain), store_result=store_result, state=state)

    @override
    def _ensure_retryable(self, func: Any, *args: Any, **options: Any) -> Any:
        """Hide a member's success from a worker that has lost the pool process, the only caller with `max_retries`.

        Celery 5.7 would ack the task, although it may not have stored its part or sent the body.
        """
        found = super()._ensure_retryable(func, *args, **options)
        hidden = "max_retries" in options and func == self._get_task_meta_for and found.get(_IN_CHORD)
        return found | {"status": states.STARTED} if hidden else found

    @override
    def apply_chord(self, header_result_args: tuple[str, Any], body: Signature, **options: Any) -> None:
        if (self.app.conf.result_backend_transport_options or {}).get("poll_chords"):
            super().apply_chord(header_result_args, body, **options)
        else:
            chords.start(self, self.app.GroupResult(*header_result_args), body)

    @override
    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        chords.before_last_member()

    @override
    def add_to_chord(self, chord_id: str, result: Any) -> None:
        request = self.app.current_worker_task.request
        if (tag := chords.tag_of(request.chord)) is None:
            raise NotImplementedError("add_to_chord needs a chord that does not poll: send it without poll_chords")
        if isinstance(result, ResultSet):
            raise TypeError("a group cannot be added to a chord: add each of its tasks")
        chords.add_member(request, tag)

    @override
    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if getattr(request, "subtask_type", None) == "group":  # the end of a chain that has failed
            chords.fail_unsent(self, self.app.signature(vars(request)), result)
        elif tag := chords.tag_of(request.chord):
            member = chords.Member(self, request.chord, tag, request.id)
            member.finish(state, result, may_have_ended=not _is_first_success(state, request))

    def finish_skipped_member(self, request: Any) -> None:
        """Tell a chord of the stored success of a redelivered member, which Celery did not run again."""
        read = partial(self._get_task_meta_for, request.id)
        meta = through_outages(f"read the result of task {request.id}", read, Retriable)
        if meta["status"] == states.SUCCESS:
            if _ADDED in meta:
                request.chord = chords.with_added(request.chord, meta[_ADDED])
            self.on_chord_part_return(request, states.SUCCESS, meta["result"])

    @override
    def wait_for_pending(self, result: Any, callback: object = None, propagate: bool = True, **options: Any) -> Any:
        self._ensure_not_eager()
        on_interval, due = options.pop("on_interval", None), 0.0

        def check_parents() -> None:
            nonlocal due
            unread = unread_members(_parents(result))
            with self.reading_ahead(unread):
                on_interval()
            due = monotonic() + len(unread) // KEYS_MAX * _INTERVAL_SECONDS

        def check_if_due() -> None:
            """A large chord is checked less often, because ignored results are read again each time."""
            if monotonic() >= due:
                check_parents()

        for _, meta in self.get_many([result.id], on_interval=on_interval and check_if_due, **options):
            result._maybe_set_cache(meta)
            if meta["status"] in states.PROPAGATE_STATES and on_interval:
                check_parents()  # as with Redis, a chord raises its failed member's error, however soon it ends
        return result.maybe_throw(propagate=propagate, callback=callback)

    @contextmanager
    def reading_ahead(self, results: Sequence[AsyncResult]) -> Iterator[None]:
        """Read results together, for code that asks for each of them once."""
        known = _read_ahead.get()
        if results and known is None:
            keys = [self.get_key_for_task(one.id) for one in results]
            retries = self.max_retries if self.always_retry else 0
            values = through_outages("read results", partial(self.mget, keys), Retriable, retries)
            known = dict(zip(keys, values, strict=True))
        token = _read_ahead.set(known)
        try:
            yield
        finally:
            _read_ahead.reset(token)

    @override
    def iter_native(self, result: Any, **options: Any) -> Iterator[tuple[str, Any]]:
        """Reuse results that were read. A chord has 3 seconds to join them, and must not fail with an election."""
        self._ensure_not_eager()
        unread = set()
        for one in result.results:
            if isinstance(one, ResultSet):
                yield one.id, one.results
            elif one._cache:
                yield one.id, one._cache
            else:
                unread.add(one.id)
        # If the task before a group fails, the group never starts and its tasks get no result.
        before = [result.parent.id] if isinstance(getattr(result, "parent", None), AsyncResult) else []
        arrivals = self.get_many([*unread, *before], **options)
        while unread:
            task_id, meta = next(arrivals)
            if task_id in unread:
                unread.remove(task_id)
                yield task_id, meta
            elif meta["status"] in states.PROPAGATE_STATES:
                yield from ((one, meta) for one in unread)
                return

    @override
    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        no_ack: bool = True,
        on_message: Callable[[_Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: Collection[str] = states.READY_STATES,
    ) -> Iterator[tuple[str, _Meta]]:
        """Yield each result when it is stored, waiting through outages."""
        pending: dict[str, Record | None] = dict.fromkeys(task_ids)
        deadline, interval = inf if timeout is None else monotonic() + timeout, interval or _INTERVAL_SECONDS
        iterations = 0
        while pending:
            began, failure, changed = monotonic(), None, {}
            left = max(0.0, deadline - began)
            wait = 0 if max_iterations == 1 else min(interval, left)
            try:
                changed = self._changes(pending, wait, min(max(left - wait, _ANSWER_SECONDS), TIMEOUT_SECONDS))
            except Retriable as error:
                failure = error
            pending |= changed
            for task_id, record in changed.items():
                if value := value_of(record):
                    meta = self.decode_result(value)
                    if on_message:
                        on_message(meta)
                    if meta["status"] in READY_STATES:
                        del pending[task_id]
                        yield task_id, meta
            iterations += 1
            if not pending or iterations == max_iterations:
                return
            if on_interval and not failure:  # for a chain, this reads whether an earlier task has failed
                on_interval()
            # The node reads all keys for each answer, so a large group asks less often.
            share = min(1, (len(pending) - 1) / KEYS_MAX) if changed else 1
            sleep(max(0, began + share * wait - monotonic()))
            if not left or (failure and monotonic() >= deadline):
                raise exceptions.TimeoutError("The operation timed out.") from failure

    def _changes(self, known: dict[str, Record | None], wait: float, timeout: float) -> dict[str, Record | None]:
        records = self.store.read([self.get_key_for_task(one) for one in known], list(known.values()), wait, timeout)
        return {task_id: new for (task_id, old), new in zip(known.items(), records, strict=True) if new != old}


def _parents(result: Any) -> Iterator[Any]:
    while result := result.parent:
        yield result


def _is_first_success(state: str, request: Any) -> bool:
    return state == states.SUCCESS and not (getattr(request, "delivery_info", None) or {}).get("redelivered")
