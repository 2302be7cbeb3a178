"""Runs `quorumlog archive` against real nodes, and reads the files without the product's reader."""

import json

import grpc
import pyarrow.parquet as pq

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import AdminStub
from tests.harness.programs import InProcessProgram


class Archive:
    """An archive in a folder, with its cluster."""

    def __init__(self, cluster, folder):
        self.program = InProcessProgram(cluster.bootstrap)
        self.folder = folder

    def command(self, subcommand, *arguments, code=0):
        """Run `quorumlog archive SUBCOMMAND`, which must exit with `code`."""
        return self.program.run("archive", subcommand, self.folder, *arguments, code=code)

    def run(self, *arguments, code=0):
        """Archive what there is, and return what the command has printed to stderr."""
        return self.command("run", *arguments, "--until-idle", code=code).stderr

    def service(self, *arguments):
        """A context manager that runs an archiver in the background, and gives its process."""
        return self.program.running("archive", "run", self.folder, *arguments)

    def status(self, *arguments, code=0):
        return json.loads(self.command("status", *arguments, "--output", "json", code=code).stdout)

    def problems(self, *arguments):
        """The problems that `archive status` reports. It must find some."""
        return self.status(*arguments, code=1)["problems"]

    def files(self, topic):
        """The topic's files, oldest chain first. A path ends with TOPIC/CHAIN/PARTITION/FILE."""

        def chain_created_ms(path):
            return int(path.parents[1].name.partition("-")[2])

        paths = self.folder.glob(f"{topic}/*/*/*.parquet")
        return sorted(paths, key=lambda path: (chain_created_ms(path), path))

    def values(self, topic):
        """The numbers in all of the topic's files."""
        return [int(value) for path in self.files(topic) for value in pq.read_table(path)["value"].to_pylist()]


def drop_records(cluster, topic, before, passing=""):
    """Move the log starts by a trim, which overtakes the archiver whose group is `passing`.

    After `delete-records`, no archive would supply the records either.
    """
    with grpc.insecure_channel(cluster.bootstrap) as channel:
        for partition, offset in before.items():
            request = pb.DeleteRecordsRequest(topic=topic, partition=partition, before_offset=offset)
            request.copied.end_offset = offset
            request.copied.group = passing
            answer = AdminStub(channel).DeleteRecords(request)
            assert answer.log_start_offset >= offset, answer


def send(client, topic, numbers, **options):
    with client.producer() as producer:
        for number in numbers:
            producer.send(topic, b"%d" % number, **options)


def read(client, topic, **options):
    """The numbers that a consumer gets: only those still in the log, unless the option `archive` is given."""
    with client.consumer(topic, start="earliest", stop="latest", **options) as consumer:
        return [int(record.value) for record in consumer]
