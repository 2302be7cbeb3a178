"""What a function's bytecode says about where an exception can lead."""

import dis
import opcode
from functools import lru_cache
from types import CodeType
from typing import Any

_NO_FALL_THROUGH = ("RETURN_VALUE", "RERAISE", "RAISE_VARARGS", "JUMP_FORWARD", "JUMP_BACKWARD")


def instruction_at(code: CodeType, offset: int) -> str:
    """Return the name of an instruction."""
    return opcode.opname[code.co_code[offset]]


@lru_cache(maxsize=256)
def reachable_after_exception(code: CodeType, offset: int) -> frozenset[int]:
    """Return the offsets that can still run after an exception at `offset`.

    At the head of a loop, this also holds for an exception that leaves the loop from its body.
    """
    bytecode: Any = dis.Bytecode(code)
    jumps = {one.offset: one.argval for one in bytecode if one.opcode in dis.hasjrel}

    def handlers(at: int) -> list[int]:
        return [entry.target for entry in bytecode.exception_entries if entry.start <= at < entry.end]

    pending = handlers(offset)
    if pending and instruction_at(code, pending[0]) == "END_ASYNC_FOR":  # it catches only the end of the iteration
        pending = handlers(pending[0])
    reached: set[int] = set()
    while pending:
        if (at := pending.pop()) in reached or at >= len(code.co_code):
            continue
        reached.add(at)
        pending += handlers(at)
        if at in jumps:
            pending.append(jumps[at])
        if not instruction_at(code, at).startswith(_NO_FALL_THROUGH):
            pending.append(at + 2)
    return frozenset(reached)


def may_swallow_exception(code: CodeType, offset: int) -> bool:
    """Whether the function can return or yield after an exception at `offset`."""
    reached = reachable_after_exception(code, offset)
    return any(instruction_at(code, at).startswith(("RETURN_", "YIELD_")) for at in reached)
