"""The schema registry at two sizes, and what judging costs a producer: `python -m dev.bench.schema_registry`.

Each size has a cluster of one node. What is compared is measured in alternating rounds.
"""

import argparse
import asyncio
import http.client
import itertools
import json
import multiprocessing
import random
import statistics
import time
from contextlib import ExitStack, closing

import quorumlog
import quorumlog.aio
from quorumlog.tools.registry.formats import rules
from quorumlog.tools.registry.formats.model import Source
from quorumlog.tools.registry.records import Schema, StoredSchema, Version
from quorumlog.tools.registry.state import RegistryState
from quorumlog.tools.registry.store import Registry
from tests.harness.cluster import Cluster

VERSIONS = 10
"""Of each subject."""
CALLS = 20
"""Of each kind in a round. Their registrations add to the size."""
LARGE_FIELDS = 5000
SENDS = 500


def avro(name, fields):
    listed = [{"name": f"field_{number}", "type": ["null", "string"], "default": None} for number in range(fields)]
    return json.dumps({"type": "record", "name": name, "fields": listed})


def ask(connection, method, path, schema=None):
    body = schema and json.dumps({"schema": schema})
    connection.request(method, path, body, {"Content-Type": "application/json"})
    response = connection.getresponse()
    answer = response.read()
    assert response.status == 200, answer


def connect(address):
    return closing(http.client.HTTPConnection(address, timeout=120))


async def fill(bootstrap, count):
    state = RegistryState()
    for number in range(count):
        subject, version = divmod(number, VERSIONS)
        parsed = rules.parse(Source("AVRO", avro(f"S{subject}", version + 1)), strict=False)
        state.apply(StoredSchema(number + 1, Schema("AVRO", parsed.text), fingerprint=parsed.fingerprint))
        state.apply(Version(f"S{subject}", version + 1, number + 1))
    async with await quorumlog.aio.connect(bootstrap) as client:
        await Registry(client).import_state(state)


def seconds(call, *arguments):
    began = time.perf_counter()
    call(*arguments)
    return time.perf_counter() - began


def compare_sizes(addresses, rounds):
    """`addresses` are by the number of schemas."""
    samples = {(kind, size): [] for kind in ("look up an id", "register") for size in addresses}
    for round_number, (size, address) in itertools.product(range(rounds + 1), addresses.items()):
        with connect(address) as connection:
            for call in range(CALLS):
                subject = f"S{call % (size // VERSIONS)}"
                schema = avro(subject, VERSIONS + 1 + round_number).replace("field_0", f"renamed_{call}")
                lookup = seconds(ask, connection, "GET", f"/schemas/ids/{random.randint(1, size)}")
                registration = seconds(ask, connection, "POST", f"/subjects/{subject}/versions", schema)
                if round_number:  # the first starts the processes, and reads the topic
                    samples["look up an id", size].append(lookup)
                    samples["register", size].append(registration)
    for kind in "look up an id", "register":
        small, large = (statistics.median(samples[kind, size]) * 1000 for size in addresses)
        print(f"{kind}: median {small:.2f} ms and {large:.2f} ms at {list(addresses)} schemas, {large / small:.2f}")


def judge(address, wanted, active):
    """Have large schemas judged while `wanted` is set. Each differs, so that no answer is remembered."""
    large = avro("Large", LARGE_FIELDS)
    for number in itertools.count():
        wanted.wait()
        with active, connect(address) as connection:
            ask(connection, "POST", "/compatibility/subjects/large/versions", large.replace("field_0", f"new_{number}"))


def compare_producers(cluster, address, rounds):
    with connect(address) as connection:
        ask(connection, "POST", "/subjects/large/versions", avro("Large", LARGE_FIELDS))
    context = multiprocessing.get_context("spawn")
    wanted = context.Event()
    active = context.Lock()
    judging = context.Process(target=judge, args=(address, wanted, active), daemon=True)
    judging.start()
    samples = {"quiet": [], "judging": []}
    with quorumlog.connect(cluster.bootstrap) as client, client.producer() as producer:
        client.topics.create("writes")

        def send():
            producer.send("writes", b"x" * 100).result()

        send()
        for _ in range(rounds):
            with active:
                samples["quiet"] += [seconds(send) for _ in range(SENDS)]
            wanted.set()
            time.sleep(0.1)
            samples["judging"] += [seconds(send) for _ in range(SENDS)]
            wanted.clear()
    assert judging.is_alive()
    judging.terminate()
    quiet, busy = (statistics.quantiles(one, n=100)[98] * 1000 for one in samples.values())
    print(f"a producer's p99: {quiet:.2f} ms quiet, {busy:.2f} ms while large schemas are judged, {busy / quiet:.2f}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--schemas", type=int, default=1000, help="the smaller size; the other is ten times that")
    parser.add_argument("--rounds", type=int, default=10)
    arguments = parser.parse_args()
    with ExitStack() as stack:
        addresses = {}
        for size in arguments.schemas, 10 * arguments.schemas:
            cluster = stack.enter_context(Cluster(1))
            asyncio.run(fill(cluster.bootstrap, size))
            addresses[size] = cluster.node(1).address("schema_registry_address")
        compare_sizes(addresses, arguments.rounds)
        compare_producers(cluster, addresses[size], arguments.rounds)


if __name__ == "__main__":
    main()
