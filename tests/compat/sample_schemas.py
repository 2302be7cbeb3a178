"""What the schema registry stores; see sample_data.py."""

import http.client
import json
from contextlib import closing

from tests.compat.sample_part import FOREVER, GRPC_LOGIN, Part
from tests.harness.waiting import WAIT


class Schemas(Part):
    """A schema of each type, a reference, a subject's compatibility level, and a version that is soft-deleted.

    The ids that the registry has given are stored beside it, as a record.
    """

    level = 14
    suffix = "-schemas"

    def request(self, method, path, body=None):
        headers = dict(GRPC_LOGIN) | {"Content-Type": "application/vnd.schemaregistry.v1+json"}
        with closing(http.client.HTTPConnection(self.addresses["schema_registry"], timeout=WAIT)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            answer = json.load(response)
        assert response.status == 200, answer
        return answer

    def avro(self, *fields):
        fields = [{"name": field, "type": "string", "default": self.name} for field in fields]
        return {"schema": json.dumps({"type": "record", "name": "Visit", "fields": fields})}

    def versions(self):
        """Subjects with the schemas to register there, in order."""
        money = 'syntax = "proto3"; message Money { int64 cents = 1; }'
        order = 'syntax = "proto3"; import "money.proto"; message Order { Money total = 1; }'
        reference = {"name": "money.proto", "subject": f"{self.name}-money", "version": 1}
        return [
            (f"{self.name}-value", self.avro("page")),
            (f"{self.name}-value", self.avro("page", "user")),
            (f"{self.name}-key", {"schemaType": "JSON", "schema": json.dumps({"title": "Grüße", "type": "string"})}),
            (f"{self.name}-money", {"schemaType": "PROTOBUF", "schema": money}),
            (f"{self.name}-order", {"schemaType": "PROTOBUF", "schema": order, "references": [reference]}),
        ]

    def register(self, subject, schema):
        return self.request("POST", f"/subjects/{subject}/versions", schema)["id"]

    def write(self):
        ids = [self.register(subject, schema) for subject, schema in self.versions()]
        self.request("PUT", f"/config/{self.name}-value", {"compatibility": "FULL"})
        self.request("DELETE", f"/subjects/{self.name}-value/versions/1")
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        with self.client.producer() as producer:
            producer.send(self.name, json.dumps(ids))

    def check(self):
        self.check_registry(ids=json.loads(self.values()[0]))

    def check_registry(self, ids):
        for schema_id, (subject, schema) in zip(ids, self.versions(), strict=True):
            found = self.request("POST", f"/subjects/{subject}?deleted=true", schema)
            assert found["id"] == schema_id
            assert self.request("GET", f"/schemas/ids/{schema_id}")["schema"] == found["schema"]
        assert self.request("GET", f"/subjects/{self.name}-value/versions") == [2]
        assert self.request("GET", f"/config/{self.name}-value")["compatibilityLevel"] == "FULL"
        assert self.register(f"{self.name}-value", self.avro("page", "user", "next")) > max(ids)
