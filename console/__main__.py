"""The console process. Its node passes `Options` as JSON."""

import json
import logging
import os
import signal
import threading
from contextlib import suppress
from pathlib import Path

from quorumlog.common.text import log_to_stderr
from quorumlog.node.console.options import OPTIONS_VARIABLE, Options


def _exit_with_node() -> None:
    with suppress(ConnectionResetError):  # the node has left reports unread
        os.read(0, 1)
    os._exit(0)


def main() -> None:
    """Serve until the node ends."""
    threading.Thread(target=_exit_with_node, daemon=True).start()  # before the slow imports: this holds the node's port
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")  # short of memory, Linux should end this and not the node
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # `systemctl kill` signals all processes of the node
    log_to_stderr("%(levelname)s console %(name)s: %(message)s")
    logging.getLogger("quorumlog").setLevel(logging.ERROR)  # the pages show what the client would warn of

    from quorumlog.console.server import serve

    serve(Options(**json.loads(os.environ.pop(OPTIONS_VARIABLE))))


if __name__ == "__main__":
    main()
