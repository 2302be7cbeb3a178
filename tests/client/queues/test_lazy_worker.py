"""A worker that starts before its cluster."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorumlog
from tests.harness.cluster import Cluster
from tests.harness.waiting import WAIT

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_it_waits_until_it_is_stopped_or_the_cluster_answers():
    def work():
        with client.worker("mail") as worker, worker.get(timeout=WAIT) as job:
            return job.value

    with Cluster(1) as cluster, ThreadPoolExecutor() as threads:
        with cluster.connect() as client, client.producer() as producer:
            client.queues.create("mail")
            producer.send("mail", "welcome")
        cluster.kill(1)
        waiting = threading.Event()
        with quorumlog.connect(cluster.bootstrap, lazy=True, on_waiting=lambda _: waiting.set()) as client:
            stopped = client.worker("mail")
            running = threads.submit(stopped.run, print)
            assert waiting.wait(WAIT)
            working = threads.submit(work)
            stopped.stop()
            running.result(WAIT)
            assert client.worker("mail").get(timeout=0) is None
            cluster.restart(1)
            assert working.result(WAIT) == b"welcome"


def test_it_also_waits_for_a_node_that_belongs_to_no_cluster_yet():
    cluster = Cluster(1)
    try:
        cluster.start()
        cluster.node(1).until_waiting()
        with quorumlog.connect(cluster.bootstrap, lazy=True) as client:
            assert client.worker("mail").get(timeout=1) is None
    finally:
        cluster.clean_up()
