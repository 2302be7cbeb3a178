"""Decides the creation of a virtual host, and changes of its default queue type, description and tags."""

from typing import Final

from quorumlog.common.amqp.arguments import QUEUE_TYPES
from quorumlog.node.amqp.errors import refused
from quorumlog.node.metadata.amqp_topology import Topology
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import AmqpRequest, ChangeAmqp

METADATA_BYTES_MAX: Final = 4096


def create_vhost(topology: Topology, request: AmqpRequest, change: ChangeAmqp) -> None:
    """Add to `change` what the request sets and the virtual host does not have yet. Raises AmqpError."""
    vhost = request.create_vhost
    default_type = request.default_queue_type
    if not (0 < len(vhost.encode()) <= 255 and vhost.isprintable()):
        raise refused("the name of a virtual host needs 1 to 255 bytes of printable text")
    if default_type not in ("", *QUEUE_TYPES):
        raise refused(f"the default queue type cannot be {default_type!r:.60}: use {' or '.join(QUEUE_TYPES)}")
    if vhost not in topology.vhosts:
        change.put.vhosts.append(vhost)
    if default_type and (default_type == "quorum") != (vhost in topology.quorum_vhosts):
        (change.put if default_type == "quorum" else change.remove).quorum_vhosts.append(vhost)

    current = topology.vhost_metadata.get(vhost, pb.AmqpVhostMetadata())
    given = request.vhost_metadata
    description = (given if given.HasField("description") else current).description
    tags = (given if given.HasField("tags") else current).tags
    if len(description.encode()) + tags.ByteSize() > METADATA_BYTES_MAX:
        raise refused(f"the description and tags have more than {METADATA_BYTES_MAX} bytes: shorten them")
    if (description, tags) != (current.description, current.tags):
        side = change.put if description or tags.names else change.remove
        side.vhost_metadata.add(vhost=vhost, description=description, tags=tags)
