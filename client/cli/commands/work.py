"""`quorumlog work`: runs a command or a Python function for each message of a queue."""

import argparse
import asyncio
import inspect
import io
import math
import shutil
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from quorumlog import aio
from quorumlog.cli.arguments import CLIENT_ID, add_bootstrap, duration, open_client, positive
from quorumlog.cli.errors import INTERRUPTED, CommandFailed, UsageError
from quorumlog.cli.job_command import REJECT_EXIT_CODE, JobCommand
from quorumlog.cli.loading import load, load_function
from quorumlog.cli.queue_names import add_vhost, look_up, resolve
from quorumlog.cli.streams import reason
from quorumlog.cli.waiting import Waiting
from quorumlog.codecs import JSON, CodecLike, codec_for
from quorumlog.core.queues.job import Job
from quorumlog.errors import InvalidRequest, UnknownQueue
from quorumlog.sync import Client
from quorumlog.util.clock import monotonic
from quorumlog.util.process import PROCESS

POLL_SECONDS = 0.1
CODECS: dict[str, CodecLike[Any]] = {"json": JSON, "str": str}
CODEC_OPTIONS = {
    "value_codec": "decode values with json, str, or the MODULE:NAME of a class or codec",
    "key_codec": "the same for keys",
    "reply_codec": "encode the results of requests (default: as values)",
}

Handler = Callable[[Job], object]


def work(parser: argparse.ArgumentParser) -> None:
    """Run a command or a Python function for each message of a queue."""
    parser.usage = "%(prog)s QUEUE [options] (--handler MODULE:FUNCTION | -- COMMAND [ARGUMENT ...])"
    parser.epilog = (
        "A command reads the value on stdin, and gets QUORUMLOG_JOB_QUEUE, _PARTITION, _OFFSET, _ATTEMPT, _KEY and "
        f"_HEADER_NAME in its environment. Exit code 0 acks the message, {REJECT_EXIT_CODE} dead-letters it, and any "
        "other retries it. SIGTERM lets running jobs finish; a second signal ends them."
    )
    parser.add_argument("queue", help="queue name")
    parser.add_argument("misplaced", nargs="*", default=[], help=argparse.SUPPRESS)
    parser.add_argument(
        "--handler", metavar="MODULE:FUNCTION", help="call this function, plain or async, with each job"
    )
    for option, what in CODEC_OPTIONS.items():
        parser.add_argument(_flag(option), metavar="CODEC", help=f"for --handler: {what}")
    parser.add_argument("-j", "--concurrency", type=positive, default=1, metavar="N", help="jobs at once (default 1)")
    parser.add_argument("--time-limit", type=duration, metavar="DURATION", help="fail a job that takes longer")
    parser.add_argument("--lease", type=duration, metavar="DURATION", help="instead of the queue's lease")
    parser.add_argument("--keep-stderr", action="store_true", help="put the end of a command's stderr in dead letters")
    parser.add_argument("-n", "--count", type=positive, metavar="N", help="exit after running this many")
    parser.add_argument("--until-idle", type=duration, metavar="DURATION", help="exit after this long without work")
    add_vhost(parser)
    add_bootstrap(parser)
    parser.set_defaults(run=run_work, command_line=[])


def run_work(arguments: argparse.Namespace) -> int:
    """Work until --count, --until-idle or a signal."""
    if arguments.misplaced or bool(command := arguments.command_line) == bool(arguments.handler):
        raise UsageError(
            "expected one queue, then either --handler, or -- and a command",
            f"for example: quorumlog work {arguments.queue} -- ./handle.sh",
        )
    if command and shutil.which(command[0]) is None:
        raise UsageError(f"{command[0]} is not an executable", "check its path; for shell syntax use: -- sh -c '...'")
    handler = None if command else _load_handler(arguments.handler)
    for option in CODEC_OPTIONS:
        if (name := getattr(arguments, option)) is not None:
            if command:
                raise UsageError(f"{_flag(option)} needs --handler", "a command reads the bytes as they are")
            setattr(arguments, option, _load_codec(_flag(option), name))
    with open_client(arguments) as client:
        queue = resolve(client, arguments.queue, arguments)
        try:
            if handler is not None and inspect.iscoroutinefunction(handler):
                return asyncio.run(_work_async(queue, handler, arguments))
            return _work(client, queue, handler, arguments)
        except UnknownQueue:
            look_up(client, arguments.queue, arguments)  # raises with a better hint if another virtual host has it
            raise


def _flag(option: str) -> str:
    return "--" + option.replace("_", "-")


def _load_handler(name: str) -> Handler:
    hint = "for the function send in ./tasks.py, write --handler tasks:send"
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # what a handler prints is a log
    return load_function("--handler", name, hint)


def _load_codec(flag: str, name: str) -> CodecLike[Any]:
    hint = "write json or str, or tasks:Order for a dataclass, pydantic model, protobuf class or codec in ./tasks.py"
    try:
        return codec_for(CODECS.get(name.lower()) or load(flag, name, hint), flag)
    except InvalidRequest as error:
        raise UsageError(error.message, hint) from None


def _worker_options(arguments: argparse.Namespace) -> dict[str, Any]:
    codecs = {"value_codec": arguments.value_codec, "key_codec": arguments.key_codec}
    return {"prefetch": arguments.concurrency, "lease": arguments.lease, **codecs}


def _work(client: Client, queue: str, handler: Handler | None, arguments: argparse.Namespace) -> int:
    with client.worker(queue, **_worker_options(arguments)) as worker:
        if handler is None:
            handler = JobCommand(
                arguments.command_line, arguments.time_limit, worker.stop, keep_stderr=arguments.keep_stderr
            )
        runner = _Runner(worker._worker, handler, arguments)
        with runner.watching():
            worker.run(runner._call_handler, **runner.options)
    if isinstance(handler, JobCommand) and handler.failure is not None:
        message = f"cannot run {arguments.command_line[0]}: {reason(handler.failure)}"
        raise CommandFailed(message, "a script needs a #! line")
    return runner.exit_code


async def _work_async(queue: str, handler: Handler, arguments: argparse.Namespace) -> int:
    async with (
        aio.connect(arguments.bootstrap, tls=arguments.tls, client_id=CLIENT_ID, on_waiting=Waiting()) as client,
        client.worker(queue, **_worker_options(arguments)) as worker,
    ):
        runner = _Runner(worker, handler, arguments)
        with runner.watching():
            await worker.run(runner._call_handler, **runner.options)
    return runner.exit_code


class _Runner:
    """Stops a worker at --count, --until-idle or a signal."""

    def __init__(self, worker: aio.Worker, handler: Handler, arguments: argparse.Namespace) -> None:
        self._worker = worker
        self._handler = handler
        self._left = arguments.count or math.inf
        self._idle_seconds = arguments.until_idle
        self._lock = threading.Lock()
        self._busy_at = monotonic()
        self._signalled = False
        self._process = PROCESS.generation
        self.exit_code = 0
        self.options: dict[str, Any] = {
            "concurrency": min(arguments.concurrency, self._left),
            "time_limit": None if isinstance(handler, JobCommand) else arguments.time_limit,
            "reply_codec": arguments.reply_codec,
            "stop_on_signal": False,
        }

    def _call_handler(self, job: Job) -> object:
        with self._lock:
            left = self._left = self._left - 1
        self._busy_at = monotonic()
        if left <= 0:
            self._worker.stop()
        if left < 0:
            job.release()
            return None
        return self._handler(job)

    @contextmanager
    def watching(self) -> Iterator[None]:
        ended = threading.Event()
        previous = {number: signal.signal(number, self._on_signal) for number in (signal.SIGINT, signal.SIGTERM)}
        if isinstance(self._handler, JobCommand):
            for number in self._handler.fatal_signals():
                previous[number] = signal.signal(number, self._handler.on_fatal_signal)
        try:
            if self._idle_seconds:
                threading.Thread(target=self._stop_when_idle, args=(ended,), daemon=True).start()
            yield
        finally:
            ended.set()
            for number, handler in previous.items():
                signal.signal(number, handler)

    def _stop_when_idle(self, ended: threading.Event) -> None:
        while not ended.wait(POLL_SECONDS):
            if self._worker._running() or (isinstance(self._handler, JobCommand) and self._handler.busy):
                self._busy_at = monotonic() + POLL_SECONDS  # it may run until the next look
            elif monotonic() - self._busy_at > self._idle_seconds:
                self._worker.stop()
                return

    def _on_signal(self, number: int, _: object) -> None:
        if self._process != PROCESS.generation:  # a process that the handler has forked
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        again, self._signalled = self._signalled, True
        self.exit_code = INTERRUPTED if number == signal.SIGINT else 0
        self._worker.stop()
        if isinstance(self._handler, JobCommand):
            self._handler.on_signal(number)
        elif again:
            raise KeyboardInterrupt
