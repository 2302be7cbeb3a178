"""Quix Streams and franz-go replay an archive from a real S3 server, across a restore, while a node is killed."""

import shutil
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.harness.s3 import BUCKET, log_in, seaweedfs
from tests.harness.waiting import until
from tests.tools.archiver.archivers import Archive

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.timeout(900),  # it installs and compiles both clients
    pytest.mark.skipif(shutil.which("go") is None, reason="go is not installed"),
]

HERE = Path(__file__).parent
QUIX = "quixstreams==3.28.2"
URL = f"s3://{BUCKET}/lake"
PARTITIONS = 3
ROUND_RECORDS = 3000
"""For each partition."""
TRIM = ("logs", "--local", "0s", "--file-size", "100KiB")


def install_clients(folder):
    """Return their commands. Quix Streams gets its own environment, because it pins confluent-kafka."""
    subprocess.run([sys.executable, "-m", "venv", folder / "quix"], check=True)
    subprocess.run([folder / "quix/bin/pip", "install", "--quiet", "--no-compile", QUIX], check=True)
    subprocess.run(["go", "build", "-o", folder / "replay", "."], cwd=HERE / "franz_go", check=True)
    return {"quix": [folder / "quix/bin/python", HERE / "quix_replay.py"], "franz": [folder / "replay"]}


def send_round(client, name):
    """Write to each partition, and then abort a record there. Return what a reader must get, by partition."""
    sent = defaultdict(list)
    with client.producer() as producer:
        for number in range(PARTITIONS * ROUND_RECORDS):
            value = f"{name}-{number}".ljust(100, ".")
            sent[number % PARTITIONS].append((producer.send("logs", value, partition=number % PARTITIONS), value))
    with client.producer(transactional_id=name) as producer, suppress(KeyError), producer.transaction():
        for partition in range(PARTITIONS):
            producer.send("logs", "aborted", partition=partition).result()
        raise KeyError
    return {partition: [(one.result().offset, value) for one, value in some] for partition, some in sent.items()}


@pytest.mark.sweep(quick=0)
def test_each_record_comes_once_and_in_order(make_cluster, tmp_path, tmp_path_factory, monkeypatch):
    commands = install_clients(tmp_path)
    with ExitStack() as stack:
        endpoint = stack.enter_context(seaweedfs(tmp_path_factory.mktemp("s3")))
        log_in(monkeypatch, endpoint, "reader")  # the nodes' keys only list and get
        cluster = make_cluster(bare=False, settings={"archive": URL}).up()
        log_in(monkeypatch, endpoint, "writer")
        archive = Archive(cluster, URL)
        client = stack.enter_context(cluster.connect())
        client.topics.create("logs", partitions=PARTITIONS)
        rounds = [send_round(client, "archived")]
        assert "now the nodes serve" in archive.run(*TRIM)
        rounds.append(send_round(client, "backed-up"))
        archive.program.run("backup", "create", tmp_path / "backup")
        send_round(client, "dropped")
        archive.run(*TRIM)
        client.topics.delete("logs")
        archive.program.run("backup", "restore", tmp_path / "backup")
        client = stack.enter_context(cluster.connect())
        rounds.append(send_round(client, "restored"))
        archive.command("continue", "logs")
        archive.run(*TRIM)
        rounds.append(send_round(client, "local"))
        expected = {partition: [one for some in rounds for one in some[partition]] for partition in range(PARTITIONS)}
        count = sum(map(len, expected.values()))
        first_local = expected[0][-ROUND_RECORDS][0]
        assert cluster.leader_process("logs").replica("logs", 0).log_start_offset == first_local

        readers = {}
        for name, command in commands.items():
            arguments = [*command, cluster.kafka_bootstrap, "logs", name, str(count)]
            readers[name] = stack.enter_context(
                subprocess.Popen(arguments, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
            )
            stack.callback(readers[name].kill)
        # Each then stands still among the records from before the restore, because its pipe is full.
        lines = {name: [reader.stdout.readline() for _ in range(1000)] for name, reader in readers.items()}
        cluster.kill_leader("logs", 0)

        for name, reader in readers.items():
            got = defaultdict(list)
            for partition, offset, value in map(str.split, [*lines[name], *reader.stdout]):
                got[int(partition)].append((int(offset), value))
            assert (name, reader.wait(), got == expected) == (name, 0, True)
            until(lambda: client.groups.describe(name).lag == 0, f"{name} to have committed the end")  # noqa: B023
