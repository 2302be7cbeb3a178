"""The manual's FastAPI service and its count by minute, with failures and kills."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

import quorumlog
from dev.docs.markdown import FENCE, ROOT
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def block(page, word):
    """The page's first code block that contains the word."""
    return next(one["code"] for one in FENCE.finditer((ROOT / "docs" / page).read_text()) if word in one["code"])


# Appended to the service. Its handler fails while the file "broken" exists, and takes a second for the order "slow".
FAULTS = """
import os
working = ship

async def ship(record):
    if os.path.exists("broken"):
        raise ConnectionError("the database is restarting")
    if record.value.id == "slow":
        open("begun", "w").close()
        await asyncio.sleep(1)
    await working(record)
"""


@pytest.mark.sweep(quick=0)
def test_the_service_outlasts_a_failing_handler_and_a_dead_node_and_stops_in_order(cluster, tmp_path):
    def start(*words, **options):
        environment = os.environ | {"QUORUMLOG_BOOTSTRAP": cluster.bootstrap}
        process = stack.enter_context(
            subprocess.Popen([sys.executable, *words], cwd=tmp_path, env=environment, **options)
        )
        stack.callback(process.kill)
        return process

    def call(path, body=None):
        with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
            connection.request("POST" if body else "GET", path, body, {"content-type": "application/json"})
            response = connection.getresponse()
            return response.status, json.load(response)

    def order(*names):
        assert {call("/orders", json.dumps({"id": name, "item": "lamp"}))[0] for name in names} == {202}

    def shipped():
        return sorted(line.split()[1] for line in log.read_text().splitlines() if line.startswith("shipped"))

    (tmp_path / "service.py").write_text(block("applications/fastapi.md", "FastAPI(") + FAULTS)
    (tmp_path / "pricing.py").write_text(block("applications/fastapi.md", "worker.run"))
    log = tmp_path / "log"
    broken = tmp_path / "broken"
    with ExitStack() as stack, cluster.connect() as client, socket.create_server(("127.0.0.1", 0)) as listener:
        client.topics.create("orders", partitions=3)
        client.queues.create("prices", partitions=1)
        start("pricing.py")
        output = stack.enter_context(log.open("w"))
        fd = listener.fileno()
        service = start("-m", "uvicorn", "service:app", "--fd", str(fd), pass_fds=[fd], stdout=output, stderr=output)
        assert call("/health") == (200, "ok")
        assert call("/prices/lamp") == (200, {"cents": 400})

        broken.touch()
        order("a", "b")
        until(lambda: call("/health")[0] == 503, "a failing health check")
        assert "the database is restarting" in log.read_text()
        broken.unlink()
        until(lambda: shipped() == ["a", "b"], "the orders that had failed")

        node = cluster.kill_leader("prices")
        order(*"cdefgh")
        assert call("/prices/book") == (200, {"cents": 400})
        until(lambda: call("/health")[0] == 200, "a passing health check", pause=0.2)
        until(lambda: shipped() == list("abcdefgh"), "the later orders")

        order("slow")
        until((tmp_path / "begun").exists)
        service.terminate()
        assert service.wait(60) == -signal.SIGTERM
        assert shipped() == [*"abcdefgh", "slow"]
        group = client.groups.describe("shipping")
        assert sum(one.offset for one in group.offsets) == 9, "all orders are committed"
        assert len(group.members) == 0
    cluster.restart(node)


# Appended to the recipe, which it runs. It kills itself after its second send ("sent") or transaction ("committed").
KILLED = """
import os, signal, sys
moment = sys.argv[2]
seen = []

def die(future=None):
    seen.append(future and future.result())
    if len(seen) == 2:
        os.kill(os.getpid(), signal.SIGKILL)

send, end = quorumlog.Producer.send, quorumlog.Transaction.__exit__
if moment == "sent":
    quorumlog.Producer.send = lambda *given, **named: die(send(*given, **named))
else:
    quorumlog.Transaction.__exit__ = lambda *given: die(end(*given))
count_orders(quorumlog.connect(sys.argv[1]))
"""


def test_the_count_by_minute_is_exact_after_kills(make_cluster):
    code = block("python/python-client.md", "def count_orders")
    recipe = {"quorumlog": quorumlog}
    exec(code, recipe)
    cluster = make_cluster(1).up()
    start_time = 1_800_000_000  # 2027-01-15 08:00 UTC
    minutes = [number % 3 for number in range(4500)]
    with cluster.connect() as client:
        client.topics.create("orders", partitions=3)
        client.topics.create("order-counts", partitions=1)
        with client.producer() as producer:
            for number, minute in enumerate(minutes):
                producer.send("orders", "x", key=str(number), timestamp=start_time + 60 * minute)
        for moment in "committed", "sent":
            command = [sys.executable, "-c", f"import quorumlog\n{code}{KILLED}", cluster.bootstrap, moment]
            assert subprocess.run(command, check=False, timeout=100).returncode == -signal.SIGKILL
            # The first run commits two batches of 1000. The second is killed within its first transaction.
            assert recipe["orders_by_minute"](client).total() == 2000
        recipe["count_orders"](client, stop="latest")
        assert recipe["orders_by_minute"](client) == Counter(f"2027-01-15 08:0{minute}" for minute in minutes)
