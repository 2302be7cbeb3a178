"""Writes a topology, users and ACLs in RabbitMQ's form."""

import json
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import asdict
from typing import Final

from google.protobuf.json_format import MessageToDict

from quorumlog.aio.managing.amqp import AmqpExchange, AmqpQueue, AmqpTopology
from quorumlog.common.acls import acl_from_wire
from quorumlog.common.amqp import RABBITMQ_VERSION
from quorumlog.common.amqp.arguments import default_type
from quorumlog.common.amqp.grants import as_dict, by_key
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_headers import to_json
from quorumlog.proto.scram import IMPORTED_HASHES
from quorumlog.tools.definitions.document import ACLS, AS_WRITTEN, CREDENTIALS, Json
from quorumlog.tools.definitions.permissions import permissions_json, principals_of, to_tags

_HEADER: Final = {"rabbit_version": RABBITMQ_VERSION, "rabbitmq_version": RABBITMQ_VERSION, "product_name": "quorumlog"}


def is_built_in(exchange: str) -> bool:
    """Whether nobody can declare an exchange of this name."""
    return exchange in ("", "ql.topics") or exchange.startswith("amq.")


def exchange_json(exchange: AmqpExchange) -> Json:
    """Return an exchange as it was declared."""
    keys = "name", "vhost", "type", "durable", "auto_delete", "internal", "arguments"
    return {key: getattr(exchange, key) for key in keys}


def queue_json(queue: AmqpQueue) -> Json:
    """Return a queue as it was declared, with an explicit type."""
    arguments = queue.declared_arguments | {"x-queue-type": queue.type}
    return {key: getattr(queue, key) for key in ("name", "vhost", "durable", "auto_delete")} | {"arguments": arguments}


def _exported_queue(queue: AmqpQueue, topology: AmqpTopology) -> Json:
    """The arguments stay as declared while the virtual host's default gives the type. An import also reads `type`."""
    row = queue_json(queue) | {"type": queue.type}
    default = topology.default_queue_types[queue.vhost]
    if queue.type == default_type(default, durable=queue.durable, auto_delete=queue.auto_delete):
        row["arguments"] = queue.declared_arguments
    return row


def of_vhost(topology: AmqpTopology, vhost: str) -> Json:
    """One virtual host, which can be imported under any name."""
    lists = {kind: [one for one in found if one.pop("vhost") == vhost] for kind, found in _lists(topology).items()}
    origin = {"rabbitmq_definition_format": "single_virtual_host", "original_vhost_name": vhost}
    return {**_HEADER, **origin, "metadata": vhost_metadata(topology, vhost), **lists}


def of_cluster(topology: AmqpTopology, security: pb.SecuritySettings) -> Json:
    """Export the whole cluster. A certificate that has ACLs becomes a user without a password."""
    return {
        **_HEADER,
        "rabbitmq_definition_format": "cluster",
        "users": _users(security),
        "vhosts": [{"name": name, "metadata": vhost_metadata(topology, name)} for name in topology.vhosts],
        "permissions": permissions_json(security, topology.vhosts),
        "topic_permissions": list(map(as_dict, security.grants.topic_permissions)),
        "global_parameters": [],
        **_lists(topology),
        ACLS: [acl_from_wire(acl)._asdict() for acl in security.acls],
    }


def _users(security: pb.SecuritySettings) -> list[Json]:
    credentials = {one.name: one.credentials for one in security.users}
    rows: dict[str, Json] = {
        name: {"name": name, "tags": to_tags(acls), **_password(credentials.get(name, ()))}
        for name, acls in principals_of(security).items()
    }
    for grant in by_key(security.grants).values():
        written = rows[grant.user].setdefault(AS_WRITTEN, {"tags": False, "vhosts": []})
        if isinstance(grant, pb.UserTags):
            rows[grant.user]["tags"], written["tags"] = list(grant.tags), True
        elif isinstance(grant, pb.VhostPermission):
            written["vhosts"].append(grant.vhost)
    return list(rows.values())


def vhost_metadata(topology: AmqpTopology, vhost: str) -> Json:
    """The settings of a virtual host."""
    return {
        "description": topology.vhost_descriptions.get(vhost, ""),
        "tags": topology.vhost_tags.get(vhost, []),
        "default_queue_type": topology.default_queue_types[vhost],
    }


def hash_json(credentials: Sequence[pb.ScramCredential]) -> Json:
    """The hash is empty unless the password was given as a hash of RabbitMQ."""
    none = pb.ScramCredential(mechanism=next(iter(IMPORTED_HASHES)))
    imported = next((one for one in credentials if one.mechanism in IMPORTED_HASHES), none)
    return {
        "password_hash": b64encode(imported.salt + imported.stored_key).decode(),
        "hashing_algorithm": imported.mechanism,
    }


def _password(credentials: Sequence[pb.ScramCredential]) -> Json:
    return {
        **hash_json(credentials),
        "limits": {},
        CREDENTIALS: [MessageToDict(one, preserving_proto_field_name=True) for one in credentials],
    }


def _lists(topology: AmqpTopology) -> dict[str, list[Json]]:
    private = {
        (one.vhost, one.name, "queue") for one in topology.queues if one.exclusive or one.name.startswith("amq.")
    }
    lists = {
        "parameters": [],
        "policies": [{key.replace("_", "-"): value for key, value in asdict(one).items()} for one in topology.policies],
        "queues": [
            _exported_queue(one, topology) for one in topology.queues if (one.vhost, one.name, "queue") not in private
        ],
        "exchanges": [exchange_json(one) for one in topology.exchanges if not is_built_in(one.name)],
        "bindings": [
            asdict(one)
            for one in topology.bindings
            if (one.vhost, one.destination, one.destination_type) not in private
        ],
    }
    # AMQP tables also hold bytes, decimals, NaN and text that is not UTF-8.
    text = json.dumps(json.loads(to_json(lists), parse_constant=str), ensure_ascii=False)
    return dict(json.loads(text.encode(errors="replace")))
