"""What fairness costs a queue: `python -m dev.bench.fair cost`, and `python -m dev.bench.fair listing`.

`cost` drains a plain queue and a fair one with the same backlog, a tenth of each in turn. It shows the CPU time of the
dispatcher, its record cache and the decoder for each job, with 100-byte values and a worker that holds 64.

`listing` moves the leadership of a queue with a backlog to the node that leads another topic. While the new leader
lists the backlog, it times the writes to that topic. It then does the same with a plain queue, for as long.
"""

import argparse
import gc
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from threading import Event

import quorumlog
from dev.bench.queue_on_entries import VALUE, Queue
from quorumlog.cli.arguments import positive
from quorumlog.node.commands import GC_THRESHOLD
from tests.harness.cluster import Cluster

PARTS = 10
ARRIVING_JOBS = 1000
"""The dispatcher runs after so many."""
WRITE_PAUSE_SECONDS = 0.005
JOB_SECONDS = 0.05
JOBS_PER_LOOK = 10
"""After so many, the worker asks whether the backlog is listed."""
OTHER_LEADER = 1
FIGURES = {
    "median": statistics.median,
    "mean": statistics.mean,
    "99th percentile": lambda waits: statistics.quantiles(waits, n=100, method="inclusive")[-1],
}


def backlog_of(layout, keys, jobs):
    """The key of each job."""
    rng = random.Random(1)
    names = [b"tenant-%d" % number for number in range(keys)]
    if layout == "bursts":
        return [names[number * keys // jobs] for number in range(jobs)]
    if layout == "mixed":
        return rng.choices(names, k=jobs)
    return rng.choices(names, cum_weights=list(accumulate(1 / rank for rank in range(1, keys + 1))), k=jobs)


def cpu_seconds(work, *arguments):
    began = time.process_time()
    work(*arguments)
    return time.process_time() - began


def fill(queue, backlog):
    """Returns the dispatcher's CPU time."""
    seconds = 0
    for start in range(0, len(backlog), ARRIVING_JOBS):
        queue.append(backlog[start : start + ARRIVING_JOBS])
        seconds += cpu_seconds(queue.run)
    return seconds


def compare_costs(layout, keys, jobs):
    backlog = backlog_of(layout, keys, jobs)
    plain = Queue()
    fair = Queue(fair_by_key=True)
    plain_arrival = fill(plain, backlog)
    fair_arrival = fill(fair, backlog)
    lane_bytes = fair.usage.lane_bytes
    fair.log.read_bytes = 0
    plain_parts = []
    fair_parts = []
    for part in range(1, PARTS + 1):
        plain_parts.append(cpu_seconds(plain.work_until, jobs * part // PARTS))
        fair_parts.append(cpu_seconds(fair.work_until, jobs * part // PARTS))
    scale = 1e6 / jobs
    ratios = " ".join(f"{one / other:.1f}" for one, other in zip(fair_parts, plain_parts, strict=True))
    print(f"{jobs:,} jobs, {keys:,} keys, {layout}")
    for name, first, second in (
        ("arriving", plain_arrival, fair_arrival),
        ("draining", sum(plain_parts), sum(fair_parts)),
    ):
        print(f"  {name}: plain {first * scale:.1f} µs, fair {second * scale:.1f} µs, ratio {second / first:.2f}")
    print(f"  ratio of each tenth: {ratios}")
    print(f"  for each job: {fair.log.read_bytes / jobs:.0f} bytes read, {fair.log.commits / jobs:.4f} commits")
    left_bytes = fair.usage.lane_bytes + fair.usage.kept.size_bytes
    print(f"  lanes: {lane_bytes / 1e6:.1f} MB; with kept records, {left_bytes} bytes at the end", flush=True)


def cost(options):
    gc.set_threshold(GC_THRESHOLD, 20, 20)  # as in a node
    many = options.keys or options.jobs // 10
    cases = {"bursts": ("bursts", 3), "few": ("mixed", 3), "many": ("mixed", many), "zipf": ("zipf", many)}
    for name in options.case or cases:
        compare_costs(*cases[name], options.jobs)
        gc.collect()


def time_writes(bootstrap, stop):
    """The seconds that each write to the other topic takes."""
    waits = []
    with quorumlog.connect(bootstrap) as client, client.producer() as producer:
        producer.send("other", VALUE).result()  # connects
        while not stop.wait(WRITE_PAUSE_SECONDS):
            began = time.perf_counter()
            producer.send("other", VALUE).result()
            waits.append(time.perf_counter() - began)
    return waits


def work(client, queue, seconds):
    """Do jobs slowly, for so long or else until the backlog is listed. Returns the time, and the number of jobs."""
    began = time.perf_counter()
    with client.worker(queue, prefetch=1) as worker:
        for jobs, job in enumerate(worker, 1):
            job.ack()
            time.sleep(JOB_SECONDS)
            elapsed = time.perf_counter() - began
            is_listed = jobs % JOBS_PER_LOOK == 0 and not client.queues.describe(queue).is_listing_keys
            if is_listed if seconds is None else elapsed > seconds:
                return elapsed, jobs
    raise AssertionError("the worker has stopped")


def take_over(cluster, client, queue, seconds=None):
    """Returns the results of `work` and of `time_writes`, right after the other topic's leader has got the queue."""
    cluster.move_leader(queue, 0, OTHER_LEADER + 1)
    while client.queues.describe(queue).is_listing_keys:
        time.sleep(1)
    cluster.move_leader(queue, 0, OTHER_LEADER)
    stop = Event()
    with ThreadPoolExecutor() as pool:
        writes = pool.submit(time_writes, cluster.bootstrap, stop)
        try:
            return *work(client, queue, seconds), writes
        finally:
            stop.set()


def listing(options):
    backlog = backlog_of("mixed", options.keys or options.jobs // 10, options.jobs)
    with Cluster(settings={"memory_bytes": 2 << 30}) as cluster, quorumlog.connect(cluster.bootstrap) as client:
        cluster.create_topic("other")
        cluster.move_leader("other", 0, OTHER_LEADER)
        client.queues.create("plain", partitions=1)
        client.queues.create("fair", partitions=1, fair_by="key")
        with client.producer() as producer:
            for queue in ("plain", "fair"):
                for key in backlog:
                    producer.send(queue, VALUE, key=key)
        for _ in range(options.rounds):
            seconds, jobs, fair = take_over(cluster, client, "fair")
            _, plain_jobs, plain = take_over(cluster, client, "plain", seconds)
            print(f"listed after {seconds:.1f} s; {jobs} jobs were done meanwhile, and {plain_jobs} of the plain queue")
            for name, figure in FIGURES.items():
                first = figure(plain.result()) * 1000
                second = figure(fair.result()) * 1000
                print(f"  {name} write: plain {first:.1f} ms, fair {second:.1f} ms, ratio {second / first:.2f}")


def main():
    parser = argparse.ArgumentParser("python -m dev.bench.fair", description=__doc__)
    add = parser.add_argument
    add("mode", choices=["cost", "listing"])
    add("--jobs", type=positive, default=1_000_000, help="in the backlog (default %(default)s)")
    add("--keys", type=positive, help="where there are many (default: a tenth of the jobs)")
    add("--case", action="append", choices=["bursts", "few", "many", "zipf"], help="for cost (default: all)")
    add("--rounds", type=positive, default=3, help="for listing (default %(default)s)")
    options = parser.parse_args()
    (cost if options.mode == "cost" else listing)(options)


if __name__ == "__main__":
    main()
