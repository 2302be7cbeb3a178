"""`fork_server.py MODULE...`: imports the modules, then forks a child for each request of `forking.py`.

Standard input is a socket. A request brings the child's standard streams, and a socket for its pid and exit code.
"""

import atexit
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys
from contextlib import suppress

from quorumlog.util.process import PROCESS

REQUEST_BYTES_MAX = 1 << 20


def serve():
    """Returns only in a child, with its request and streams."""
    requests, (woken, wake), children = socket.socket(fileno=os.dup(0)), socket.socketpair(), {}
    wake.setblocking(False)
    signal.set_wakeup_fd(wake.fileno())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    while True:
        if woken in select.select([requests, woken], [], [])[0]:
            woken.recv(4096)
            report_exits(children)
            continue
        request, descriptors, *_ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 4)
        if not request:  # the test process has ended
            for pid in children:
                os.kill(pid, signal.SIGKILL)
            os._exit(0)
        replies = socket.socket(fileno=descriptors.pop())
        if (pid := os.fork()) == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for inherited in requests, woken, wake, replies, *children.values():
                inherited.close()
            return json.loads(request), descriptors
        for descriptor in descriptors:
            os.close(descriptor)
        children[pid] = replies
        with suppress(ConnectionError):
            replies.send(b"%d" % pid)


def report_exits(children):
    for pid in list(children):
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            with children.pop(pid) as replies, suppress(ConnectionError):
                replies.send(b"%d" % os.waitstatus_to_exitcode(status))


def spare_at_exit(modules):
    """Python takes apart each module in `sys.modules` at its exit. For the inherited ones, that would copy nearly all
    of the server's memory, and cost more than most commands do. All else is finalized as usual."""
    for name in modules:
        sys.modules.pop(name, None)


def run(request, streams):
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.chdir(request["folder"])
    os.umask(request["umask"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.path.insert(0, request["folder"])
    sys.argv[:] = request["arguments"]
    PROCESS.generation = 0  # the server never used grpcio, so a client need not avoid it
    if sys.argv[0].endswith(".py"):
        runpy.run_path(sys.argv[0], run_name="__main__")
    else:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    gc.disable()
    preloaded = {}
    atexit.register(spare_at_exit, preloaded)  # before any other function, so that it runs last
    at_start = set(sys.modules)
    for module in sys.argv[1:]:
        importlib.import_module(module)
    preloaded.update({name: module for name, module in sys.modules.items() if name not in at_start})
    gc.freeze()
    gc.enable()
    assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread, which a fork would lose"
    run(*serve())
