"""The servers' CPU time for everyday AMQP operations, summed over three nodes.

    python -m dev.bench.amqp_costs [--rows get,reply-to] [--checkout FOLDER] [--rabbitmq] [--rounds 3]

All clusters run side by side and take turns. Clients use py-amqp, and spread their work evenly over the nodes, so the
place of a queue's leader does not matter. Durable queues are quorum queues. A figure includes the work that follows
in the next seconds, and excludes what the cluster used while it was empty and idle.
"""

import argparse
import contextlib
import itertools
import select
import statistics
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import amqp

from dev.bench.compare.clusters import Cluster, QuorumlogAmqp, RabbitMQ, running
from dev.bench.compare.install import PEERS, install
from dev.bench.compare.job import HOST
from dev.bench.compare.procfs import cpu_seconds, settle

BODY = b"x" * 320
HEADERS = {"lang": "py", "task": "shop.tasks.send_receipt", "id": "0" * 36, "retries": 0, "timelimit": [None, None]}
REPLY_TO = "amq.rabbitmq.reply-to"
QUEUES = WORKERS = 50
HEARTBEAT_SECONDS = 2.0
TRAILING_SECONDS = 2.0
TIMEOUT_SECONDS = 30

Operation = Callable[[int], None]


class Clients(contextlib.ExitStack):
    """The connections and queues of one measurement, which end with it."""

    def __init__(self, ports: list[int]) -> None:
        super().__init__()
        self._ports = ports
        self.admin = self.channel(0, confirm=True)

    def channel(self, node: int, *, confirm: bool = False) -> amqp.Channel:
        address = f"{HOST}:{self._ports[node % len(self._ports)]}"
        connection = amqp.Connection(address, confirm_publish=confirm, read_timeout=TIMEOUT_SECONDS)
        return self.enter_context(connection).channel()

    def on_each_node(self, *, confirm: bool = False) -> list[amqp.Channel]:
        return [self.channel(node, confirm=confirm) for node in range(len(self._ports))]

    def durable_queue(self) -> str:
        name = declare_durable(self.admin)
        self.callback(self.admin.queue_delete, name)
        return name


def declare_durable(channel: amqp.Channel) -> str:
    name = f"costs-{uuid.uuid4().hex}"
    channel.queue_declare(name, durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})
    return name


def task(**properties: str) -> amqp.Message:
    return amqp.Message(BODY, application_headers=HEADERS, delivery_mode=2, **properties)


def ignore(_: amqp.Message) -> None:
    """The callback of a consumer that only waits for its message."""


def get(clients: Clients, count: int) -> Operation:
    """basic.get and its ack, from a durable queue."""
    queue, channels = clients.durable_queue(), clients.on_each_node()
    for _ in range(count):
        channels[0].basic_publish(task(), "", queue)
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while channels[0].queue_declare(queue, passive=True).message_count < count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{count} messages did not reach their queue")
        time.sleep(0.1)

    def operation(number: int) -> None:
        channel = channels[number * len(channels) // count]
        channel.basic_ack(channel.basic_get(queue).delivery_tag)

    return operation


def rpc_server(clients: Clients) -> Callable[[amqp.Channel, str], None]:
    """Serve a durable queue from each node in turn. Returns what makes one call, and waits for its reply."""

    def answer(request: amqp.Message) -> None:
        request.channel.basic_publish(amqp.Message(BODY, correlation_id=request.correlation_id), "", request.reply_to)
        request.channel.basic_ack(request.delivery_tag)

    def call(caller: amqp.Channel, reply_to: str) -> None:
        caller.basic_publish(task(reply_to=reply_to, correlation_id=uuid.uuid4().hex), "", queue)
        (ready,), _, _ = select.select(servers, [], [], TIMEOUT_SECONDS)
        servers[ready].connection.drain_events(TIMEOUT_SECONDS)
        caller.connection.drain_events(TIMEOUT_SECONDS)

    queue = clients.durable_queue()
    servers = {channel.connection.sock: channel for channel in clients.on_each_node()}
    for server in servers.values():
        server.basic_qos(0, 16, False)
        server.basic_consume(queue, callback=answer)
    return call


def reply_to(clients: Clients, count: int) -> Operation:
    """A call that is answered by direct reply-to."""
    call, callers = rpc_server(clients), clients.on_each_node()
    for caller in callers:
        caller.basic_consume(REPLY_TO, no_ack=True, callback=ignore)
    return lambda number: call(callers[number * len(callers) // count], REPLY_TO)


def reply_queue(clients: Clients, count: int) -> Operation:
    """A call that declares, consumes and deletes a durable queue for its reply."""
    call, callers = rpc_server(clients), clients.on_each_node()

    def operation(number: int) -> None:
        caller = callers[number * len(callers) // count]
        queue = declare_durable(caller)
        tag = caller.basic_consume(queue, callback=lambda reply: caller.basic_ack(reply.delivery_tag))
        call(caller, queue)
        caller.basic_cancel(tag)
        caller.queue_delete(queue)

    return operation


def fan_out(clients: Clients, count: int) -> Operation:
    """A confirmed publish to 50 durable queues."""
    for _ in range(QUEUES):
        clients.admin.queue_bind(clients.durable_queue(), "amq.fanout")
    channels = clients.on_each_node(confirm=True)
    return lambda number: channels[number * len(channels) // count].basic_publish(task(), "amq.fanout")


def idle_celery(clients: Clients, count: int) -> Operation:
    """A heartbeat of one of 50 idle Celery workers to all of them. There are 25 a second, so 40 ms are one core."""
    workers = [clients.channel(number) for number in range(WORKERS)]
    for worker in workers:
        queue = worker.queue_declare(exclusive=True, arguments={"x-message-ttl": 5000, "x-expires": 60_000}).queue
        worker.queue_bind(queue, "amq.topic", "worker.#")
        worker.basic_consume(queue, no_ack=True, callback=ignore)

    def operation(number: int) -> None:
        next_at = time.monotonic() + HEARTBEAT_SECONDS / WORKERS
        heartbeat = amqp.Message(BODY, application_headers={"hostname": f"celery@{number % WORKERS}"})
        workers[number % WORKERS].basic_publish(heartbeat, "amq.topic", "worker.heartbeat")
        for worker in workers:
            worker.connection.drain_events(TIMEOUT_SECONDS)
        time.sleep(max(0.0, next_at - time.monotonic()))

    return operation


def followers(clients: Clients, count: int, *, readers: int, stream: bool) -> Operation:
    """A message that each reader acks: at the end of one stream, or from an exclusive queue of its own."""
    name = f"costs-{uuid.uuid4().hex}"
    if stream:
        clients.admin.queue_declare(name, durable=True, auto_delete=False, arguments={"x-queue-type": "stream"})
        clients.callback(clients.admin.queue_delete, name)
    channels = [clients.channel(number) for number in range(readers)]
    for channel in channels:
        queue = name if stream else channel.queue_declare(exclusive=True).queue
        channel.queue_bind(queue, "amq.direct", name)
        channel.basic_qos(0, 10, False)
        channel.basic_consume(queue, callback=lambda message: message.channel.basic_ack(message.delivery_tag))
    publisher = clients.channel(0)

    def operation(_: int) -> None:
        publisher.basic_publish(amqp.Message(BODY), "amq.direct", name)
        for channel in channels:
            channel.connection.drain_events(TIMEOUT_SECONDS)

    return operation


ROWS = {
    "get": (get, 600),
    "reply-to": (reply_to, 300),
    "reply-queue": (reply_queue, 30),
    "fan-out": (fan_out, 30),
    "idle-celery": (idle_celery, 100),
    "stream-1": (partial(followers, readers=1, stream=True), 200),
    "stream-50": (partial(followers, readers=WORKERS, stream=True), 200),
    "exclusive-50": (partial(followers, readers=WORKERS, stream=False), 200),
}
"""How to prepare each, and how many operations to measure."""


def idle_cores(clusters: dict[str, Cluster]) -> dict[str, float]:
    for cluster in clusters.values():
        settle(cluster.pids, quiet_seconds=1, seconds_max=10)
    before = {name: cpu_seconds(cluster.pids) for name, cluster in clusters.items()}
    time.sleep(seconds := 4)
    return {name: (cpu_seconds(cluster.pids) - before[name]) / seconds for name, cluster in clusters.items()}


def cost_ms(cluster: Cluster, row: str, idle: float) -> float:
    prepare, count = ROWS[row]
    with Clients(cluster.ports) as clients:
        operation = prepare(clients, count + 1)
        operation(0)
        settle(cluster.pids, quiet_seconds=1, seconds_max=5)
        before, began = cpu_seconds(cluster.pids), time.monotonic()
        for number in range(count):
            operation(number + 1)
        time.sleep(TRAILING_SECONDS)
        return 1000 * (cpu_seconds(cluster.pids) - before - idle * (time.monotonic() - began)) / count


def from_checkout(folder: Path) -> type[Cluster]:
    class Checkout(QuorumlogAmqp):
        def _spawn(self, name, command, env=None):
            return super()._spawn(name, [folder.absolute() / ".venv/bin/python", *command[1:]], env)

    return Checkout


def table(clusters: dict[str, Cluster], rows: list[str], rounds: int) -> Iterator[str]:
    idle = idle_cores(clusters)
    yield f"| CPU, ms: median (range) | {' | '.join(clusters)} |"
    yield "|---|" + "--:|" * len(clusters)
    yield f"| one idle second | {' | '.join(f'{1000 * cores:.0f}' for cores in idle.values())} |"
    for row in rows:
        costs: dict[str, list[float]] = {name: [] for name in clusters}
        for _, name in itertools.product(range(rounds), clusters):
            began = time.monotonic()
            costs[name].append(cost := cost_ms(clusters[name], row, idle[name]))
            print(f"{row}, {name}: {cost:.2f} ms, measured in {time.monotonic() - began:.0f} s", file=sys.stderr)
        cells = (f"{statistics.median(each):.2f} ({min(each):.2f} to {max(each):.2f})" for each in costs.values())
        yield f"| {row} | {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", default=",".join(ROWS), help="default: %(default)s")
    parser.add_argument("--checkout", type=Path, action="append", default=[], help="also run its nodes, by its .venv")
    parser.add_argument("--rabbitmq", action="store_true", help="also run RabbitMQ")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--data", type=Path, default=Path(tempfile.gettempdir()), help="where the nodes store data")
    options = parser.parse_args()
    if unknown := set(rows := options.rows.split(",")) - ROWS.keys():
        parser.error(f"no row is called {min(unknown)!r}: choose from {', '.join(ROWS)}")
    kinds: dict[str, type[Cluster]] = {"quorumlog": QuorumlogAmqp}
    for folder in options.checkout:
        if not (folder / ".venv/bin/python").exists():
            parser.error(f"{folder} has no .venv: run make setup there")
        kinds[str(folder)] = from_checkout(folder)
    if options.rabbitmq:
        install("rabbitmq", PEERS)
        kinds["RabbitMQ"] = RabbitMQ
    with contextlib.ExitStack() as stack:
        clusters = {name: stack.enter_context(running(kind, PEERS, options.data)) for name, kind in kinds.items()}
        for line in table(clusters, rows, options.rounds):
            print(line, flush=True)


if __name__ == "__main__":
    main()
