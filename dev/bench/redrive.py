"""Measure a filtered redrive among many dead letters, or the memory of many failing jobs, on one node."""

import argparse
import json
import resource
import subprocess
import sys
import time
from statistics import median

from dev.bench.compare.procfs import cpu_seconds, rss_megabytes, settle
from quorumlog.proto.queue_headers import DEAD_PREFIX
from tests.harness.cluster import Cluster

ERROR = "TimeoutError: the tax service said 503\n" + "  shop/tasks.py:17 in send_invoice\n" * 6
ONE_IN = 1000


def redrive(client, bootstrap, pids, count):
    """Letters are written straight to the dead-letter queue, with the headers that a node gives them."""
    fields = dict.fromkeys(("queue-id", "partition", "offset", "leader-epoch", "attempts"), "1")
    fields |= {"queue": "jobs", "reason": "rejected", "error": ERROR}
    headers = {DEAD_PREFIX + name: value for name, value in fields.items()}
    with client.producer() as producer:
        for number in range(count):
            value = json.dumps({"order": number, "customer": number % ONE_IN, "note": "x" * 50})
            producer.send("jobs.dead", value, headers=headers)
        producer.flush()
        settle(pids, quiet_seconds=2, seconds_max=60)
        before, cpu, began, waits, node, own = rss_megabytes(pids), cpu_seconds(pids), time.monotonic(), [], 0, 0
        line = f"-m quorumlog queue redrive jobs --field customer={ONE_IN - 1} -b {bootstrap}"
        with subprocess.Popen([sys.executable, *line.split()]) as command:
            while command.poll() is None:
                node, own = max(node, rss_megabytes(pids)), max(own, _resident_megabytes(command.pid))
                sent = time.monotonic()
                producer.send("jobs.dead", b"{}").result()
                waits.append(time.monotonic() - sent)
                time.sleep(0.05)
    assert client.queues.describe("jobs").ready == count // ONE_IN
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{count:,} dead letters: {time.monotonic() - began:.1f} s")
    print(f"command: {usage.ru_utime + usage.ru_stime:.1f} s of CPU, at most {own:.0f} MB")
    print(f"node: {cpu_seconds(pids) - cpu:.1f} s of CPU, {before:.0f} MB before, at most {node:.0f} MB")
    print(f"a send to the same partition: median {median(waits) * 1000:.0f} ms, longest {max(waits) * 1000:.0f} ms")


def _resident_megabytes(pid):
    try:
        return rss_megabytes([pid])
    except RuntimeError:  # it has just ended
        return 0


def fail(client, pids, count):
    with client.producer() as producer:
        producer.send_many("jobs", [b"job"] * count).result()
    before = rss_megabytes(pids)
    with client.worker("jobs", prefetch=2000) as worker:
        for number in range(count):
            worker.get(timeout=60).nack(reason=f"{number} {ERROR}")
    after, peak = rss_megabytes(pids), rss_megabytes(pids, peak=True)
    print(f"{client.queues.describe('jobs').delayed:,} failed jobs: {(after - before) * 1e6 / count:.0f} B each")
    print(f"node: {before:.0f} MB before, {after:.0f} MB after, at most {peak:.0f} MB")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int)
    parser.add_argument("--failing", action="store_true", help="fail each job once instead")
    arguments = parser.parse_args()
    settings = {"memory_bytes": 4 << 30}  # enough for a million open messages
    with Cluster(1, settings=settings) as cluster, cluster.connect() as client:
        client.queues.create("jobs", backoff="1h")
        if arguments.failing:
            fail(client, [cluster.node(1).pid], arguments.count)
        else:
            redrive(client, cluster.bootstrap, [cluster.node(1).pid], arguments.count)


if __name__ == "__main__":
    main()
