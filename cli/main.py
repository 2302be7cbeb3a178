"""The program's entry point.

Nothing large is imported before `main` runs. That way Ctrl-C during imports is handled normally, and a closed standard
stream is replaced before a library can reuse its file descriptor.
"""

import gc
import os
import sys
from collections.abc import Sequence

from quorumlog.cli.errors import BROKEN_PIPE, FAILED, INTERRUPTED, CommandFailed, describe
from quorumlog.cli.streams import guard_streams


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program and return its exit code. Without `arguments`, use `sys.argv` and guard the standard streams."""
    try:
        if arguments is None:
            guard_streams()
            # gRPC would log every failed handshake, burying our own error. It would also copy the server name that any
            # remote peer sends into a node's log.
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
