"""A node with Avro records, and the registry that must decode them. Each schema has one field, a number."""

import asyncio
import io
import json

import fastavro

from quorumlog import aio
from quorumlog.tools.registry.formats.checker import Checker
from quorumlog.tools.registry.formats.rules import parse
from quorumlog.tools.registry.records import Schema
from quorumlog.tools.registry.store import Registry
from tests.harness.programs import Program
from tests.tools.backup.backups import values


class InProcess(Checker):
    """Saves starting a child for each schema."""

    async def parse(self, source, *, strict=True):
        return parse(source, strict=strict)

    async def incompatibilities(self, *_):
        return []


class Site:
    def __init__(self, cluster):
        self.cluster = cluster
        self.bootstrap = cluster.bootstrap
        self.run = Program(cluster.bootstrap).run

    def registry(self, call):
        """Return the result of `call`, which gets the Registry."""

        async def ask():
            async with aio.connect(self.bootstrap) as client:
                return await call(Registry(client, InProcess()))

        return asyncio.run(ask())

    def state(self):
        return self.registry(lambda registry: registry.read())

    def register(self, topic, field):
        text = json.dumps({"type": "record", "name": "R", "fields": [{"name": field, "type": "int"}]})
        return self.registry(lambda registry: registry.register(f"{topic}-value", Schema("AVRO", text))).id

    def write(self, topic, field, **options):
        """Send the record {field: 1}, and return the id of its schema."""
        schema_id = self.register(topic, field)
        self.send(topic, b"\0" + schema_id.to_bytes(4) + b"\2", **options)
        return schema_id

    def send(self, topic, value, **options):
        with self.cluster.connect() as client:
            if topic not in self.topics():
                client.topics.create(topic, partitions=1)
            with client.producer() as producer:
                producer.send(topic, value, **options)

    def topics(self):
        with self.cluster.connect() as client:
            return {one.name: one for one in client.topics.list()}

    def values(self, topic):
        with self.cluster.connect() as client:
            return values(client, topic, start="earliest") if topic in self.topics() else []

    def fields(self, topic):
        return self.decode(self.values(topic))

    def decode(self, framed):
        """The field that each value has, according to this site's registry."""
        state = self.state()
        schemas = [json.loads(state.schema(int.from_bytes(value[1:5])).text) for value in framed]
        records = map(fastavro.schemaless_reader, [io.BytesIO(value[5:]) for value in framed], schemas, strict=False)
        return [name for record in records for name in record]
