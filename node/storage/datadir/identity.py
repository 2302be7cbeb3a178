"""The node's identity: a small fsynced file beside the database, readable by an operator.

The file is JSON with the format version first, and its CRC-32C as the last line:

    {
      "format_version": 3,        the format that this file was written in
      "oldest_version": 1,        a release must read this format to open the folder; at least 3 for an admitted node
      "node_id": 1,
      "incarnation": "<32 hex>",  drawn when the data folder was made; another folder is another incarnation
      "cluster_id": "<32 hex>",   null while the node is uninitialized
      "founding": {...},          the bootstrap record of the cluster; null while uninitialized
      "admitted_at_version": 0    the metadata version that admitted this incarnation; 0 for an initial node
    }
    crc32c 1a2b3c4d

A node that starts on an empty folder draws a new incarnation and is *uninitialized*: it belongs to no cluster, never
votes and never bootstraps a cluster by itself. It becomes a member through a bootstrap record that names it, or by
later admission. A cluster identifies nodes by id *and* incarnation, so a wiped node returns as a new, uninitialized
node rather than as a member that has lost its votes. Releases that predate admission must not open an admitted node's
folder: they would take it for an initial node, which votes from the start.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from typing import cast

from quorumlog.node.errors import NodeError, StorageCorrupt
from quorumlog.node.storage.datadir.files import FileSystem
from quorumlog.proto.crc32c import crc32c
from quorumlog.raft.types import NodeId

IDENTITY_NAME = "identity"
FORMAT_VERSION = 3
READABLE_VERSION = 17
"""The newest format that this release opens. Cluster feature level N requires format N + 2, for N above 1."""
OLDEST_VERSION = 1
OLDEST_VERSION_ADMITTED = 3
ID_BYTES = 16
"""Length of a cluster id and of an incarnation: 128 random bits, so two are never alike."""


class WrongDataFolder(NodeError):
    """The data folder belongs to another node or another cluster, or its intact identity file is invalid."""


class FormatTooNew(NodeError):
    """The data folder's format is too new for this release."""


class FoundingRefused(NodeError):
    """The bootstrap record does not fit this node."""


class IdentityState(Enum):
    """Whether the node belongs to a cluster."""

    WAITING = "waiting"
    MEMBER = "member"


@dataclass(frozen=True, slots=True)
class Founder:
    """One of a cluster's initial nodes, with its incarnation (16 bytes) at bootstrap."""

    node_id: NodeId
    incarnation: bytes


@dataclass(frozen=True, slots=True)
class Founding:
    """The bootstrap record: created once per cluster, identical on all initial nodes. `founders` is sorted by id.

    `record` holds the bytes as received, to be passed on to initial nodes that are still uninitialized.
    """

    cluster_id: bytes
    founders: tuple[Founder, ...]
    record: bytes = b""

    def __post_init__(self) -> None:
        ids = [founder.node_id for founder in self.founders]
        assert ids, "a cluster needs at least one initial node"
        assert ids == sorted(set(ids)), f"founders must be sorted and distinct: {ids}"
        assert len(self.cluster_id) == ID_BYTES, "a cluster id is 16 bytes"


@dataclass(frozen=True, slots=True)
class Identity:
    """The content of the identity file. `cluster_id` and `incarnation` are 16 bytes each.

    `admitted_at_version` is 0 for an initial node, and otherwise the version of the cluster metadata that admitted this
    incarnation: a node admitted later is never an initial voter, even if the bootstrap record lists its id.
    """

    node_id: NodeId
    incarnation: bytes
    cluster_id: bytes | None = None
    founding: Founding | None = None
    admitted_at_version: int = 0
    format_version: int = FORMAT_VERSION
    oldest_version: int = OLDEST_VERSION

    def __post_init__(self) -> None:
        assert self.node_id > 0, "node ids begin at 1"
        assert len(self.incarnation) == ID_BYTES, "an incarnation is 16 bytes"
        assert self.founding is None or self.founding.cluster_id == self.cluster_id, "initialized as another cluster"

    @property
    def state(self) -> IdentityState:
        """WAITING while the node is uninitialized; MEMBER after bootstrap or admission."""
        return IdentityState.WAITING if self.cluster_id is None else IdentityState.MEMBER

    def requiring(self, version: int) -> Identity:
        """Return a copy of this identity that locks out releases too old to read format `version`."""
        return replace(self, oldest_version=max(self.oldest_version, version))

    def founded(self, founding: Founding) -> Identity:
        """Return this node's identity after it accepts the bootstrap record; unchanged if it has that record already.

        Raises FoundingRefused when the record does not name this node under this incarnation, or when the node
        belongs to another cluster or was bootstrapped by another record.
        """
        if self.founding == founding:
            return self
        if self.cluster_id is not None:
            raise FoundingRefused(
                f"node {self.node_id} already belongs to cluster {self.cluster_id.hex()}: it cannot bootstrap "
                f"{founding.cluster_id.hex()}; use an empty data folder for a new cluster"
            )
        if Founder(self.node_id, self.incarnation) not in founding.founders:
            named = [founder.incarnation.hex() for founder in founding.founders if founder.node_id == self.node_id]
            reason = f"under incarnation {named[0]}" if named else "not at all"
            raise FoundingRefused(
                f"the bootstrap record of cluster {founding.cluster_id.hex()} names node {self.node_id} {reason}, but "
                f"its incarnation is {self.incarnation.hex()}: restore the original data folder, or wait until the "
                "cluster has admitted this incarnation"
            )
        return replace(self, cluster_id=founding.cluster_id, founding=founding)

    def admitted(self, founding: Founding, member: Founder, admitted_at_version: int) -> Identity:
        """Return this node's identity after its admission to an existing cluster; unchanged if it is a member already.

        Args:
            founding: the bootstrap record of the cluster.
            member: the node id and incarnation that the cluster has admitted.
            admitted_at_version: the version of the cluster metadata that admitted it.

        Raises FoundingRefused if `member` is another node or incarnation, or this node belongs to another cluster.
        """
        assert admitted_at_version > 0, "a founder is not admitted"
        if self.cluster_id not in (None, founding.cluster_id):
            assert self.cluster_id is not None
            raise FoundingRefused(
                f"node {self.node_id} already belongs to cluster {self.cluster_id.hex()}: it cannot join "
                f"{founding.cluster_id.hex()}; use an empty data folder for another cluster"
            )
        if member != Founder(self.node_id, self.incarnation):
            raise FoundingRefused(
                f"cluster {founding.cluster_id.hex()} has admitted node {member.node_id} under incarnation "
                f"{member.incarnation.hex()}, but this is node {self.node_id} with incarnation {self.incarnation.hex()}"
            )
        if self.cluster_id is not None:
            return self
        return replace(
            self,
            cluster_id=founding.cluster_id,
            founding=founding,
            admitted_at_version=admitted_at_version,
            oldest_version=OLDEST_VERSION_ADMITTED,
        )


def new_identity(node_id: NodeId, draw: Callable[[int], bytes]) -> Identity:
    """Return the identity of an uninitialized node.

    Args:
        node_id: from the node's configuration.
        draw: `draw(n)` returns n random bytes, for the incarnation.
    """
    return Identity(node_id, draw(ID_BYTES))


def check_identity(identity: Identity, node_id: NodeId, cluster_id: bytes | None, where: str) -> None:
    """Compare the identity found in folder `where` with what the configuration says.

    Args:
        identity: what the folder holds.
        node_id: the configured node id.
        cluster_id: the expected cluster id, 16 bytes; None accepts any cluster.
        where: the data folder, for the message.

    Raises WrongDataFolder.
    """
    if identity.node_id != node_id:
        raise WrongDataFolder(
            f"data folder {where} belongs to node {identity.node_id}, but this node is configured as node {node_id}: "
            f"set the data folder of node {node_id}, or node_id = {identity.node_id}"
        )
    if cluster_id is not None and identity.cluster_id not in (None, cluster_id):
        raise _other_cluster(identity, cluster_id, f"data folder {where}")


def _other_cluster(identity: Identity, cluster_id: bytes, what: str) -> WrongDataFolder:
    assert identity.cluster_id is not None
    return WrongDataFolder(
        f"{what} belongs to cluster {identity.cluster_id.hex()}, not to {cluster_id.hex()}: point the node at the data "
        "folder of this cluster, or at an empty one"
    )


def encode_identity(identity: Identity) -> bytes:
    """Encode the identity file in this release's format, even if `identity` was read from an older format."""
    founding = identity.founding and {
        "cluster_id": identity.founding.cluster_id.hex(),
        "founders": [
            {"node_id": founder.node_id, "incarnation": founder.incarnation.hex()}
            for founder in identity.founding.founders
        ],
        "record": identity.founding.record.hex(),
    }
    oldest = OLDEST_VERSION_ADMITTED if identity.admitted_at_version else OLDEST_VERSION
    oldest = max(oldest, identity.oldest_version)
    fields = {
        "format_version": max(FORMAT_VERSION, oldest),
        "oldest_version": oldest,
        "node_id": identity.node_id,
        "incarnation": identity.incarnation.hex(),
        "cluster_id": identity.cluster_id and identity.cluster_id.hex(),
        "founding": founding,
        "admitted_at_version": identity.admitted_at_version,
    }
    text = json.dumps(fields, indent=2).encode("ascii") + b"\n"
    return text + b"crc32c %08x\n" % crc32c(text)


def decode_identity(data: bytes, where: str) -> Identity:
    """Parse the identity file. `where` names the file in error messages.

    Raises StorageCorrupt when the checksum fails, WrongDataFolder when the content is invalid, FormatTooNew when only
    a newer release may open the folder.
    """
    text, mark, check = data.rpartition(b"crc32c ")
    if not mark or check != b"%08x\n" % crc32c(text):
        raise StorageCorrupt(f"identity file {where} is damaged: CRC-32C mismatch")
    try:
        return _decode_fields(json.loads(text), where)
    except (ValueError, LookupError, TypeError, AssertionError, RecursionError) as error:
        # Not StorageCorrupt, which quarantines the data: the disk is not at fault, and the cause may affect all nodes.
        raise WrongDataFolder(
            f"identity file {where} has a correct checksum, but invalid content ({type(error).__name__}: {error}): "
            "undo any edit, or start the release that wrote it"
        ) from error


def _decode_fields(fields: Mapping[str, object], where: str) -> Identity:
    oldest = fields["oldest_version"]
    if not isinstance(oldest, int) or oldest > READABLE_VERSION:
        raise FormatTooNew(
            f"{where} has format version {fields['format_version']} and may be opened by version {oldest} or newer; "
            f"this program reads version {READABLE_VERSION}: start the newer program again"
        )
    return Identity(
        node_id=NodeId(cast("int", fields["node_id"])),
        incarnation=bytes.fromhex(cast("str", fields["incarnation"])),
        cluster_id=_optional_id(fields["cluster_id"]),
        founding=_decode_founding(fields["founding"]),
        # Format 2 does not store the admission version. Assume 1, the earliest: too high a version could make a removed
        # node look newly admitted.
        admitted_at_version=cast("int", fields.get("admitted_at_version", 0 if oldest == OLDEST_VERSION else 1)),
        format_version=cast("int", fields["format_version"]),
        oldest_version=oldest,
    )


def _optional_id(field: object) -> bytes | None:
    return None if field is None else bytes.fromhex(cast("str", field))


def _decode_founding(field: object) -> Founding | None:
    if field is None:
        return None
    fields = cast("Mapping[str, object]", field)
    founders = cast("list[Mapping[str, object]]", fields["founders"])
    return Founding(
        cluster_id=bytes.fromhex(cast("str", fields["cluster_id"])),
        founders=tuple(
            Founder(NodeId(cast("int", founder["node_id"])), bytes.fromhex(cast("str", founder["incarnation"])))
            for founder in founders
        ),
        record=bytes.fromhex(cast("str", fields["record"])),
    )


def load_identity(files: FileSystem) -> Identity | None:
    """Return the identity of the data folder, None when it has none.

    Raises StorageCorrupt when the file is damaged, WrongDataFolder, FormatTooNew, StorageFailed.
    """
    data = files.read(IDENTITY_NAME)
    return None if data is None else decode_identity(data, files.describe(IDENTITY_NAME))


def save_identity(files: FileSystem, identity: Identity) -> None:
    """Replace the identity file, and block until it is durable. A crash leaves either the old file or the new one.

    Raises StorageFailed.
    """
    files.replace(IDENTITY_NAME, encode_identity(identity))
