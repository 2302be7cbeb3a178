"""A `logging` handler that sends to a topic."""

import logging
import os
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from logging.handlers import MemoryHandler
from typing import Any, override

from quorumlog.aio.log_relay import drain_relays
from quorumlog.aio.producing.detached import DetachedProducer
from quorumlog.core.producer.options import option_headers
from quorumlog.core.producer.send_plan import HeadersLike, check_record, headers_of
from quorumlog.core.producer.timing import valid_name
from quorumlog.errors import DeliveryFailed, InvalidRequest, QuorumlogError
from quorumlog.sync.client import Client, connect
from quorumlog.sync.log_cutting import cut_line
from quorumlog.sync.log_format import JsonLineFormatter
from quorumlog.sync.producer import Producer
from quorumlog.util.clock import monotonic
from quorumlog.util.durations import Duration, Size, seconds, size_bytes
from quorumlog.util.exit_hooks import after_exit_hooks, on_exit
from quorumlog.util.process import PROCESS, machine_name
from quorumlog.util.signals import before_fatal_signal

_BATCH_BYTES = 65536
_JSON = JsonLineFormatter()
_BASIC_FORMATS = [basic for _, basic in vars(logging)["_STYLES"].values()]
"""What `basicConfig` takes if it is given no format, for each `style`."""


class LogHandler(logging.Handler):
    """Sends each formatted line to a topic, through a client of its own. A log call never waits for the cluster.

    Without a formatter, a line is a JSON object with `time`, `level`, `logger`, `message`, any `exception` and `stack`,
    and the fields of `extra`. Only plain data is sent: any other object becomes the name of its class, such as
    `<WSGIRequest>`. A line that is too long for the topic is cut, and says so.

    Lines stay in the buffer until they are stored. Those that do not fit, or that the cluster refuses, are dropped and
    counted. The first loss, and the total on closing, are written to standard error.

    Args:
        topic: an existing topic or queue.
        bootstrap: as for `connect`.
        level: as for any handler.
        key: the key of all lines, or a function that takes the `LogRecord` and returns its key or None.
            A process's lines without a key all go to one partition, in their order.
        headers: for all lines; as for `Producer.send`.
        tag: the tag of all lines, or a function as for `key`.
        buffer_memory: the limit on bytes that are not stored yet.
        flush_timeout: the longest wait in `flush`, in `close` and at exit.
        options: further arguments of `connect`, such as `tls` and `user`.
    """

    def __init__(
        self,
        topic: str,
        bootstrap: str | Sequence[str] | None = None,
        *,
        level: int | str = logging.NOTSET,
        key: str | bytes | Callable[[logging.LogRecord], str | bytes | None] | None = None,
        headers: HeadersLike | None = None,
        tag: str | Callable[[logging.LogRecord], str | None] | None = None,
        buffer_memory: Size = 8 << 20,
        flush_timeout: Duration = 2.0,
        **options: Any,
    ) -> None:
        self._topic = valid_name("topic", topic)
        self._key = key if callable(key) else check_record(None, key)[1]
        if isinstance(headers, str):  # as from a configuration file
            raise InvalidRequest(f"headers={headers!r} has no names", hint='give a mapping, such as {"app": "shop"}')
        if isinstance(headers, Mapping):
            headers = {name: headers[name] for name in headers}  # `dictConfig` resolves ext:// and cfg:// on lookup
        self._tag_of = tag if callable(tag) else None
        self._headers = (*headers_of(headers or ()), *option_headers(None, None, None if callable(tag) else tag))
        self._buffer_bytes = size_bytes("buffer_memory", buffer_memory)
        self._flush_seconds = seconds("flush_timeout", flush_timeout)
        self._losses = _Losses(topic)
        self._ended = self._flushed = False
        # With `on_waiting`, the client logs no lines of its own about an outage.
        self._client: Client = connect(bootstrap, **{"on_waiting": lambda _: None, **options, "lazy": True})
        self._producers: dict[int, Producer[Any, Any]] = {}
        self._producer()  # reports bad arguments now
        super().__init__(level)
        _HANDLERS.add(self)
        before_fatal_signal(_finish_before_signal)

    @property
    def dropped(self) -> int:
        """How many lines of this process were given up. One whose acknowledgement never came may still be stored."""
        return self._losses.counts[PROCESS.generation]

    def _producer(self) -> Producer[Any, Any]:
        if (producer := self._producers.get(PROCESS.generation)) is None:
            size = self._buffer_bytes
            producer = self._client.producer(
                detached=True, delivery_timeout=None, buffer_memory=size, batch_size=min(size, _BATCH_BYTES)
            )
            self._client._session.client._lifetime.ends_last = True
            detached = producer._producer
            assert isinstance(detached, DetachedProducer)
            # Not as a default key: a compacted topic would keep one line of it, and an ordered queue run one at a time.
            detached.pin_keyless(f"{machine_name()}:{os.getpid()}".encode(errors="backslashreplace"))
            detached.cut_long_values(cut_line)
            detached._failure_log.divert = self._losses.add
            producer = self._producers.setdefault(PROCESS.generation, producer)
        return producer

    @override
    def setFormatter(self, fmt: logging.Formatter | None) -> None:
        """Send lines in this format instead of JSON. A `basicConfig` without a `format` leaves them JSON."""
        is_basic = any(getattr(fmt, "_fmt", None) is basic for basic in _BASIC_FORMATS)
        if not (is_basic and sys._getframe(1).f_code.co_name == "basicConfig"):
            super().setFormatter(fmt)

    @override
    def format(self, record: logging.LogRecord) -> str:
        """Return the line, from the formatter that was set or else as JSON."""
        # `formatter` stays None by default, because `basicConfig` passes over a handler that has one.
        return (self.formatter or _JSON).format(record)

    @override
    def handle(self, record: logging.LogRecord) -> bool:
        """Filter and emit without the handler's lock, which another thread may hold while it flushes."""
        if record.levelno < logging.INFO and record.name.partition(".")[0] in ("asyncio", "grpc", "hpack"):
            return False  # sending a line causes more of these
        passed: object = self.filter(record)
        if passed:
            self.emit(passed if isinstance(passed, logging.LogRecord) else record)
        return bool(passed)

    @override
    def emit(self, record: logging.LogRecord) -> None:
        """Buffer the line, or drop it."""
        self._flushed = False
        try:
            line = self.format(record).encode(errors="backslashreplace")
            if self._ended:
                self._losses.add(1, "the program is ending")
                return
            producer = self._producer()._producer
            key = self._key(record) if callable(self._key) else self._key
            headers = self._headers
            if self._tag_of is not None:
                headers = (*headers, *option_headers(None, None, self._tag_of(record)))
            if producer.try_send(self._topic, line, key=key, headers=headers, timestamp=record.created) is None:
                self._losses.add(1, "the buffer is full (run quorumlog doctor, or raise buffer_memory)")
        except QuorumlogError as error:
            self._losses.add(1, error)
        except Exception:  # noqa: BLE001 - as in every handler
            self.handleError(record)

    @override
    def flush(self) -> None:
        """Wait up to `flush_timeout` for the buffered lines to be stored."""
        self._flushed = True
        if (producer := self._producers.get(PROCESS.generation)) is not None:
            with suppress(QuorumlogError), _EXIT.waiting(self._flush_seconds) as left:
                producer.flush(timeout=left)

    @override
    def close(self) -> None:
        """Flush, and drop what is left. Later lines are still sent: `dictConfig` closes handlers that stay in use."""
        if not _EXIT.begun:  # otherwise that follows the last `atexit` function
            self._finish(0 if self._flushed else self._flush_seconds)
        super().close()

    def _finish(self, timeout: float) -> None:
        if (producer := self._producers.pop(PROCESS.generation, None)) is not None:
            with suppress(QuorumlogError), _EXIT.waiting(timeout) as left:
                producer.close(timeout=left)
        self._losses.report()


class _Losses:
    """Counts dropped lines by process. It does not report through `logging`, whose only handler may be this one."""

    def __init__(self, topic: str) -> None:
        self.counts = Counter[int]()
        self._reported = Counter[int]()
        self._topic = topic
        self._cause = ""

    def add(self, count: int, cause: object) -> None:
        self._cause = str(cause.batches[0].error if isinstance(cause, DeliveryFailed) else cause)
        self.counts[PROCESS.generation] += count
        if not self._reported[PROCESS.generation]:
            self.report()

    def report(self) -> None:
        if (count := self.counts[PROCESS.generation]) > self._reported[PROCESS.generation]:
            self._reported[PROCESS.generation] = count
            with suppress(AttributeError, OSError, RuntimeError, ValueError):  # it may be missing, closed or in use
                sys.stderr.write(f"quorumlog: dropped {count} log line(s) for {self._topic} so far: {self._cause}\n")


class _Exit:
    """The time that handlers have waited since the program began to end. They all send meanwhile, so they share it."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.begun, self._waited = False, 0.0

    @contextmanager
    def waiting(self, timeout: float) -> Iterator[float]:
        began = monotonic()
        try:
            yield max(0.0, timeout - self._waited)
        finally:
            self._waited += monotonic() - began if self.begun else 0.0


_HANDLERS: weakref.WeakSet[LogHandler] = weakref.WeakSet()
_EXIT = _Exit()


@on_exit
def _begin_exit() -> None:
    _EXIT.begun = True


@after_exit_hooks
def _end_all() -> None:
    for handler in list(_HANDLERS):
        handler._ended = True
        handler._finish(handler._flush_seconds)


def _finish_before_signal() -> None:
    """The handlers stay usable, because the first process of a container survives the signal."""
    drain_relays()
    for reference in reversed(vars(logging)["_handlerList"]):
        if isinstance(buffer := reference(), MemoryHandler) and buffer.flushOnClose and buffer.target in _HANDLERS:
            buffer.flush()
    _EXIT.begun = True
    for handler in list(_HANDLERS):
        handler._finish(handler._flush_seconds)
    _EXIT.reset()
