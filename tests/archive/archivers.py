"""Runs `quorumlog archive` against real nodes, and reads the files without the product's reader."""

import json

import pyarrow.parquet as pq

from tests.integration.programs import Program


class Archive:
    """An archive in a folder, with its cluster."""

    def __init__(self, cluster, folder):
        self.program = Program(cluster.bootstrap)
        self.folder = folder

    def command(self, verb, *arguments, code=0):
        return self.program.run("archive", verb, self.folder, *arguments, code=code)

    def run(self, *arguments, code=0):
        """Archive what there is, and return the messages."""
        return self.command("run", *arguments, "--until-idle", code=code).stderr

    def service(self, *arguments):
        return self.program.running("archive", "run", self.folder, *arguments)

    def status(self, *arguments, code=0):
        return json.loads(self.command("status", *arguments, "--output", "json", code=code).stdout)

    def problems(self, *arguments):
        return self.status(*arguments, code=1)["problems"]

    def files(self, topic):
        """Oldest chain first."""
        paths = self.folder.glob(f"{topic}/*/*/*.parquet")
        return sorted(paths, key=lambda path: (int(path.parents[1].name.partition("-")[2]), path))

    def values(self, topic):
        return [int(value) for path in self.files(topic) for value in pq.read_table(path)["value"].to_pylist()]


def send(client, topic, numbers, **options):
    with client.producer() as producer:
        for number in numbers:
            producer.send(topic, b"%d" % number, **options)


def read(client, topic, **options):
    with client.consumer(topic, start="earliest", stop="latest", **options) as consumer:
        return [int(record.value) for record in consumer]
