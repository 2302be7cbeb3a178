"""A cluster with permissions on, and logins to it over each protocol."""

import hashlib
from base64 import b64encode

import grpc
import pika
from google.protobuf.message_factory import GetMessageClass

import quorumlog
from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.proto import activity_pb2, backup_pb2, messaging_pb2, mirror_pb2, mqtt_admin_pb2
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.scram import HASHES, from_salted_password
from tests.harness.waiting import WAIT
from tests.node.listeners.kafka.cluster import KafkaCluster, fresh
from tests.node.listeners.kafka.wire import Wire

PASSWORD = "pässword: 4,=2"
CREDENTIALS = [
    from_salted_password(mechanism, hashlib.pbkdf2_hmac(name, PASSWORD.encode(), b"salt", 4096), b"salt", 4096)
    for mechanism, name in HASHES.items()
]
SERVICES = [*pb.DESCRIPTOR.services_by_name.values(), *backup_pb2.DESCRIPTOR.services_by_name.values()]
SERVICES += mirror_pb2.DESCRIPTOR.services_by_name.values()
SERVICES += mqtt_admin_pb2.DESCRIPTOR.services_by_name.values()
SERVICES += activity_pb2.DESCRIPTOR.services_by_name.values()
SERVICES += messaging_pb2.DESCRIPTOR.services_by_name.values()
METHODS = {method.name: method for service in SERVICES for method in service.methods}


def acl_of(user, text):
    """From "read topic orders", "all group team*" or "!read topic secrets"."""
    operation, kind, name = [*text.split(), "*"][:3]
    prefixed = name != "*" and name.endswith("*")
    return Acl(user, operation.lstrip("!"), kind, name[:-1] if prefixed else name, prefixed, operation[0] == "!")


class Site(KafkaCluster):
    """`native` and the Kafka clients are logged in as the administrator."""

    def _connect(self):
        with quorumlog.connect(self.bootstrap) as anonymous:
            anonymous.users.create("admin", PASSWORD)
            super()._connect()
            self.native.close()
            anonymous.acls.enable("admin")
        self.native = self.client("admin")
        self.channel = grpc.insecure_channel(self.node(1).client_address)

    def __exit__(self, *_):
        self.channel.close()
        super().__exit__()

    def settings(self, **more):
        login = {"sasl_mechanism": "SCRAM-SHA-512", "sasl_username": "admin", "sasl_password": PASSWORD}
        return super().settings(security_protocol="SASL_PLAINTEXT", **login | more)

    def user(self, *grants):
        name = fresh("user")
        acls = [acl_to_wire(acl_of(name, grant)) for grant in grants]
        self.rpc("AlterSecurity", "admin", create_users=[{"name": name, "credentials": CREDENTIALS}], add_acls=acls)
        return name

    def client(self, user, password=PASSWORD):
        return quorumlog.connect(self.bootstrap, user=user, password=password)

    def invoke(self, name, user, request, password=PASSWORD, channel=None, timeout=WAIT):
        """As a client in any language would: generated messages and one header."""
        method, channel = METHODS[name], channel or self.channel
        call = (channel.stream_stream if method.client_streaming else channel.unary_unary)(
            f"/{method.containing_service.full_name}/{name}",
            lambda fields: GetMessageClass(method.input_type)(**fields).SerializeToString(),
            GetMessageClass(method.output_type).FromString,
        )
        metadata = [("authorization", self.authorization(user, password))] if user else []
        return call(request, metadata=metadata, timeout=timeout)

    def authorization(self, user, password):
        return "Basic " + b64encode(f"{user}:{password}".encode()).decode()

    def rpc(self, method, user, /, **fields):
        return self.invoke(method, user, fields)

    def kafka_login(self, user, node=1):
        wire = Wire(self.addresses[node])
        wire.call("SaslHandshake", 1, mechanism="PLAIN")
        assert not wire.call("SaslAuthenticate", 2, auth_bytes=f"\0{user}\0{PASSWORD}".encode())["error_code"]
        return wire

    def begin_wrong_login(self, wire, user):
        """Returns the last SASL message, and a part of the refusal that it must get."""
        wire.call("SaslHandshake", 1, mechanism="PLAIN")
        return f"\0{user}\0wrong".encode(), b"wrong user name or password"

    def amqp(self, user, password=PASSWORD, vhost="/", node=1):
        port = int(self.amqp_addresses[node - 1].split(":")[1])
        login = pika.PlainCredentials(user, password)
        return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, vhost, login))
