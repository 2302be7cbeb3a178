"""Runs the whole shop with a temporary database and cluster: the web server, a relay and two workers."""

import argparse
import os
import signal
import sys
import tempfile
import threading
from contextlib import ExitStack, suppress
from http.server import ThreadingHTTPServer

import store
from web import Shop

from quorumlog.sql import relay
from quorumlog.testing import LocalCluster


def run(server: ThreadingHTTPServer, stack: ExitStack) -> None:
    def start(work, stop) -> None:
        thread = threading.Thread(target=work)
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop)

    os.environ["SHOP_DATABASE"] = stack.enter_context(tempfile.TemporaryDirectory()) + "/shop.db"
    cluster = stack.enter_context(LocalCluster(nodes=1))
    client = stack.enter_context(cluster.connect())
    store.set_up(client)

    stopped = threading.Event()
    billing = stack.enter_context(client.worker("shop.orders", value_codec=store.Order))
    receipts = stack.enter_context(client.worker("shop.receipts", value_codec=store.Order))
    start(lambda: relay(client, store.connect, name="shop", stop=stopped), stopped.set)
    start(lambda: billing.run(store.book), billing.stop)
    start(lambda: receipts.run(store.send_receipt), receipts.stop)
    start(server.serve_forever, server.shutdown)

    print(f"The shop is at http://127.0.0.1:{server.server_port}/ until you press Ctrl-C.", flush=True)
    while ask("The cluster is up. Press Enter to kill it."):
        cluster.kill(1)
        try:
            ask("The cluster is down, but the shop takes orders. Press Enter to restart it.")
        finally:
            cluster.restart(1)  # also at Ctrl-C, because closing a worker waits for its last acks
    stopped.wait()


def ask(prompt: str) -> bool:
    print(prompt, flush=True)
    return bool(sys.stdin.readline())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help="default 8000; 0 picks a free one")
    port = parser.parse_args().port
    try:
        server = ThreadingHTTPServer(("127.0.0.1", port), Shop)
    except (OSError, OverflowError) as error:
        sys.exit(f"cannot listen on port {port}: {error}; choose another with --port")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with server, ExitStack() as stack, suppress(KeyboardInterrupt):
        run(server, stack)


if __name__ == "__main__":
    main()
