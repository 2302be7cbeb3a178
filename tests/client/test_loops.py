"""Which ways of leaving a loop deliver the current record again. This depends on the interpreter's bytecode."""

import asyncio
import contextlib
import gc
import sys
import textwrap
from itertools import islice

import pytest

from quorumlog.util.frames import AsyncLoopIterator, LoopIterator, Loops


class Offsets:
    """Iterates as a consumer does."""

    def __init__(self):
        self.loops, self.current, self.next = Loops(), 0, 0

    def step(self):
        self.current, self.next = self.next, self.next + 1
        return self.current

    async def async_step(self):
        return self.step()

    def redeliver(self):
        self.next = self.current

    def __iter__(self):
        return self.loops.start(LoopIterator, self.step, sys._getframe(1), self.redeliver)

    def batches(self):
        return self.loops.start(LoopIterator, self.step, sys._getframe(1), self.redeliver, iterating=False)

    def __aiter__(self):
        return self.loops.start(AsyncLoopIterator, self.async_step, sys._getframe(1), self.redeliver)


def fail(records=(0,)):
    for _ in records:
        raise OSError


async def failing_rows():
    yield fail()


async def cancelled():
    asyncio.current_task().cancel()
    await asyncio.sleep(0)


def next_offset_after(code):
    scope = dict(globals())
    exec("async def run(c):\n" + textwrap.indent(code, " "), scope)

    async def attempt():
        offsets = Offsets()
        with contextlib.suppress(OSError, asyncio.CancelledError):
            await scope["run"](offsets)
        return next(iter(offsets))

    return asyncio.run(attempt())


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("try: fail()\nfinally: pass", 0),
        ("try: fail()\nexcept OSError: raise", 0),
        ("try: fail()\nexcept OSError as error: raise OSError from error", 0),
        ("try: fail()\nexcept KeyError: pass", 0),
        ("with contextlib.nullcontext():\n try: fail()\n finally: pass", 0),
        ("[fail() for _ in 'a']", 0),
        ("async for _ in failing_rows(): pass", 0),
        ("await cancelled()", 0),
        ("list(islice(c, 2)); fail()", 2),
        ("list(islice(c, 2)); break", 3),
        ("try: break\nfinally: pass", 1),
        ("try: fail()\nexcept OSError as error: kept = error\nreturn", 1),
    ],
)
def test_loop_bodies(body, expected):
    for head in ("for r in c", "async for r in c", "for r in enumerate(c)"):
        assert next_offset_after(f"{head}:\n{textwrap.indent(body, ' ')}") == expected, head


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("[r for r in islice(c, 2)]", 2),
        ("sum(r for r in islice(c, 2))", 2),
        ("(lambda records: list(records))(islice(c, 2))", 2),
        ("c.kept = iter(c); next(c.kept)", 1),
        ("c.kept = aiter(c); await anext(c.kept)", 1),
        ("c.own = c; it = iter(c.own); next(it); it = None", 1),
        ("c.kept = c.batches(); next(c.kept)", 1),
        ("c.kept = iter(c); fail(c.kept)", 0),
        ("c.kept = enumerate(c); fail(c.kept)", 0),
        ("c.kept = enumerate(c.batches()); fail(c.kept)", 0),
        ("w = enumerate(c)\nfor r in w: break\niter(c)", 1),
        ("w = enumerate(c.batches())\nfor r in w: break\n(lambda: iter(c))()", 1),
        ("w = (r for r in c)\nfor r in w: break\niter(c)", 1),
        ("w = (r async for r in c)\nasync for r in w: break\niter(c)", 1),
        ("w = enumerate(c)\ntry:\n for r in w: break\n iter(c)\nexcept OSError: pass", 1),
        ("w = enumerate(c)\ntry:\n for r in w: fail()\nexcept OSError: pass\niter(c)", 0),
        ("w = enumerate(c)\ntry:\n for r in w: fail()\nfinally: iter(c)", 0),
        ("w = (r async for r in c)\ntry:\n async for r in w: fail()\nexcept OSError: iter(c)", 0),
        ("w = enumerate(c)\nwith contextlib.suppress(OSError):\n for r in w: fail()\niter(c)", 0),
        ("w = enumerate(c)\nfor r in w: break\ntry: fail(w)\nexcept OSError: iter(c)", 1),
        ("for w in enumerate(c), ():\n try:\n  for r in w: fail()\n  iter(c)\n except OSError: pass", 0),
        ("def f(w):\n for r in w: fail()\n iter(c)\nw = enumerate(c)\ntry: f(w)\nexcept OSError: pass\nf(())", 0),
        ("w = enumerate(c)\ndef g():\n try:\n  for r in w: fail()\n except OSError: yield\nlist(g()); iter(c)", 0),
        ("[fail() for r in islice(c, 2)]", 0),
        ("try: fail(map(str, c))\nexcept OSError: pass", 0),
        ("try: fail(r for r in c)\nexcept OSError as error: pass", 0),
    ],
)
def test_wrapped_iterators(code, expected):
    assert next_offset_after(code) == expected


def test_an_iterator_that_the_cycle_collector_frees_may_have_failed():
    offsets = Offsets()
    try:
        fail(islice(offsets, 2))
    except OSError as error:
        error.cycle = error
    gc.collect()
    assert next(iter(offsets)) == 0
