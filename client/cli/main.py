"""How the program begins and ends.

Nothing large is imported before `main` runs: Ctrl-C while the rest is loaded ends it like any later one, and a standard
stream that is closed is seen to before a library opens something under its number.
"""

import gc
import os
import sys
from collections.abc import Sequence

from quorumlog.cli.errors import BROKEN_PIPE, FAILED, INTERRUPTED, CommandFailed, describe
from quorumlog.cli.streams import guard_streams


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program; returns its exit code. `arguments` None: those of the process, whose standard streams it takes
    over."""
    try:
        if arguments is None:
            guard_streams()
            # gRPC would write a line for each handshake that fails, around the one that says why; and into
            # a node's log whatever a stranger gives as the name that it has dialled.
            os.environ.setdefault("GRPC_VERBOSITY", "NONE")
            arguments = sys.argv[1:]
            _preload(arguments)
        from quorumlog.cli.program import run

        try:
            return run(arguments)
        finally:
            sys.stdout.flush()
    except CommandFailed as error:
        sys.stderr.write(describe(error))
        return FAILED
    except KeyboardInterrupt as error:
        sys.stderr.write(describe(error))
        return INTERRUPTED
    except BrokenPipeError:
        return BROKEN_PIPE


def _preload(arguments: Sequence[str]) -> None:
    """Import the command. Modules stay to the end, so the garbage collector need not search them, now or at exit."""
    gc.disable()
    try:
        from quorumlog.cli.program import VERBS, load_verb

        if arguments and arguments[0] in VERBS:
            load_verb(arguments[0])
        gc.freeze()
    finally:
        gc.enable()
