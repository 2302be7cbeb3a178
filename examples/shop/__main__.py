"""Runs the whole shop with a temporary database and cluster: the web server, a relay and two workers."""

import argparse
import os
import signal
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, closing, suppress
from http.server import ThreadingHTTPServer

import store
from web import Shop

import quorumlog
from quorumlog.sql import relay
from quorumlog.testing import LocalCluster


def open_shop(server: ThreadingHTTPServer, client: quorumlog.Client, stack: ExitStack) -> None:
    def start(work, stop) -> None:
        thread = threading.Thread(target=work)
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop)

    os.environ["SHOP_DATABASE"] = stack.enter_context(tempfile.TemporaryDirectory()) + "/shop.db"
    store.set_up(client)

    stopped = threading.Event()
    billing = stack.enter_context(client.worker("shop.orders", value_codec=store.Order))
    receipts = stack.enter_context(client.worker("shop.receipts", value_codec=store.Order))
    start(lambda: relay(client, store.connect, name="shop", stop=stopped), stopped.set)
    start(lambda: billing.run(store.book), billing.stop)
    start(lambda: receipts.run(store.send_receipt), receipts.stop)
    start(server.serve_forever, server.shutdown)


def run(server: ThreadingHTTPServer, stack: ExitStack) -> None:
    cluster = stack.enter_context(LocalCluster(nodes=1))
    open_shop(server, stack.enter_context(cluster.connect()), stack)
    print(f"The shop is at http://127.0.0.1:{server.server_port}/ until you press Ctrl-C.", flush=True)
    while ask("The cluster is up. Press Enter to kill it."):
        cluster.kill(1)
        try:
            ask("The cluster is down, but the shop takes orders. Press Enter to restart it.")
        finally:
            cluster.restart(1)  # also at Ctrl-C, because closing a worker waits for its last acks
    threading.Event().wait()


def check(server: ThreadingHTTPServer, stack: ExitStack, seconds: int) -> None:
    open_shop(server, stack.enter_context(quorumlog.connect()), stack)
    orders = 2 * seconds
    for number in range(orders):
        store.place_order(f"customer {number % 10}", "book")
        time.sleep(0.5)
    with closing(store.connect()) as db:
        while db.execute("select 1 from orders where state != 'receipt sent'").fetchall():
            time.sleep(0.5)
        [(bookings, booked)] = db.execute("select count(*), count(distinct order_id) from ledger")
    print(f"{orders} orders were placed, and {booked} were booked in {bookings} bookings.")
    sys.exit(0 if bookings == booked == orders else 1)


def ask(prompt: str) -> bool:
    print(prompt, flush=True)
    return bool(sys.stdin.readline())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help="default 8000; 0 picks a free one")
    parser.add_argument(
        "--check",
        type=int,
        metavar="SECONDS",
        help="use the cluster in QUORUMLOG_BOOTSTRAP, place orders for this long, and check that each is booked once",
    )
    arguments = parser.parse_args()
    port = arguments.port
    try:
        server = ThreadingHTTPServer(("127.0.0.1", port), Shop)
    except (OSError, OverflowError) as error:
        sys.exit(f"cannot listen on port {port}: {error}; choose another with --port")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with server, ExitStack() as stack:
        if arguments.check is not None:
            check(server, stack, arguments.check)
        with suppress(KeyboardInterrupt):
            run(server, stack)


if __name__ == "__main__":
    main()
