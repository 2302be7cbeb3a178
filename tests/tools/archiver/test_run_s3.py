"""Two archivers write to a real S3 server, while they are frozen and killed, and nodes are killed."""

import io
import random
import signal
import time
from contextlib import ExitStack, suppress

import pyarrow.parquet as pq
import pytest
from obstore.store import S3Store

from tests.harness.programs import Program
from tests.harness.s3 import BUCKET, log_in, seaweedfs
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PARTITIONS = 3
URL = f"s3://{BUCKET}/lake"
RUN = ("archive", "run", URL, "logs", "--local", "0s", "--file-age", "0.3s")


class Writer:
    """Sends rising numbers, to each partition in turn."""

    def __init__(self, producer):
        self.producer = producer
        self.count = 0

    def send(self):
        for _ in range(300):
            self.producer.send("logs", b"%d" % self.count, partition=self.count % PARTITIONS)
            self.count += 1
        self.producer.flush()


def abort_some(client):
    """Write an aborted record to each partition. The KeyError aborts the transaction."""
    with client.producer(transactional_id="aborts") as producer, suppress(KeyError), producer.transaction():
        for partition in range(PARTITIONS):
            producer.send("logs", b"-1", partition=partition)
        producer.flush()
        raise KeyError


def stored_values(store, partition):
    paths = sorted(one["path"] for one in store.list("lake/logs").collect() if f"/{partition}/" in one["path"])
    tables = [pq.read_table(io.BytesIO(store.get(path).bytes())) for path in paths]
    return [int(value) for table in tables for value in table["value"].to_pylist()]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("nodes", "rounds"), [(1, 0), (3, 4)])
def test_each_committed_record_is_stored_once(make_cluster, tmp_path_factory, monkeypatch, nodes, rounds):
    rng = random.Random(1)
    with ExitStack() as stack:
        endpoint = stack.enter_context(seaweedfs(tmp_path_factory.mktemp("s3")))
        log_in(monkeypatch, endpoint)
        cluster = make_cluster(nodes).up()
        client = stack.enter_context(cluster.connect())
        program = Program(cluster.bootstrap)
        client.topics.create("logs", partitions=PARTITIONS)
        writer = Writer(stack.enter_context(client.producer()))
        archivers = [stack.enter_context(program.running(*RUN)) for _ in range(2)]

        def archive_more():
            """Send records, wait until some of them are archived and trimmed, and send more."""
            wanted = writer.count // PARTITIONS + 1
            writer.send()
            until(lambda: max(client.offsets("logs", at="earliest").values()) >= wanted, "more is trimmed", pause=0.1)
            writer.send()
            time.sleep(rng.uniform(0.2, 0.6))  # so that the next fault may meet a file on its way

        archive_more()
        for number in range(rounds):
            victim = number % 2
            assert archivers[victim].poll() is None
            archivers[victim].send_signal(signal.SIGSTOP)
            abort_some(client)
            archive_more()
            archivers[victim].send_signal(signal.SIGCONT)
            leader = cluster.kill_leader("logs", number % PARTITIONS)
            archive_more()
            archivers[victim].kill()
            archivers[victim] = stack.enter_context(program.running(*RUN))
            cluster.restart(leader)
            archive_more()
        for archiver in archivers:
            assert archiver.poll() is None
            archiver.kill()
        program.run(*RUN, "--until-idle")
        store = S3Store(BUCKET, endpoint=endpoint)
        for partition in range(PARTITIONS):
            assert stored_values(store, partition) == list(range(partition, writer.count, PARTITIONS))
        with client.consumer("logs", start="earliest", stop="latest") as consumer:
            assert list(consumer) == []
        (chain,) = program.json("archive", "status", URL, "--verify")["chains"]
        assert sum(one["records"] for one in chain["partitions"]) == writer.count
