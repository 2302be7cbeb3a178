"""Rollback detection: each node remembers how much its peers have made durable.

A data folder that is restored from a backup or from a snapshot of its disk has forgotten votes and acknowledged entries
since. It brings its own watermark along, as old as the rest, which finds nothing missing. So every packet tells the
peers what is durable by then: the sequence number of the database and the number of the votes file, as the watermark
has them.

How much a folder holds when it comes back proves nothing: an older copy grows as well, as soon as it is started. So a
process says in its hello which ones came before it, and how much each has left behind (storage/datadir/lineage.py). The
last one that its peer has heard must be among them, and have left no less than the peer was told; an older copy knows
nothing of it, or it left less there. An earlier repair id never comes back. A process whose folder fails in that is
rejected (`refuse_older_copy`). It marks its own watermark with more than it has and ends, and its next start judges
as after any other loss, see storage/startup/open.py.

What is remembered is also a row of the database. Nobody waits for a sync of it, so it tells the peers nothing new, and
nodes at rest do not keep each other writing. After a power cut it may be older than what was told, which finds less.

An older copy passes where no peer that it can reach has heard of anything that it lacks: a node that was down all the
while knows nothing. Of several older copies the newest knows most: a cluster that is restored from backups of different
times rejects all but the last, and goes on by itself only if a majority is left whole. One whose nodes were all
stopped while the backups were made comes back as it was.
"""

from __future__ import annotations

from quorumlog.node.storage.datadir.lineage import enter_lineage
from quorumlog.node.storage.datadir.watermark import encode_promised
from quorumlog.node.storage.kv.interface import Family, Storage, WriteBatch
from quorumlog.node.storage.kv.keys import NODE_WIDE, MetaRow, meta_key
from quorumlog.proto import internal_pb2, peer_pb2

_KEY = meta_key(NODE_WIDE, MetaRow.PEERS)


def refuse_older_copy(known: internal_pb2.PeerFolder, hello: peer_pb2.Hello) -> peer_pb2.Refusal | None:
    """Why a process is rejected whose data folder held more before; None when it is not known to have."""
    lineage = internal_pb2.Lineage.FromString(hello.lineage)
    if known.incarnation != hello.incarnation or not lineage.ancestors:
        return None  # a folder of its own, or a release that does not tell
    if hello.session_id == known.sessions[-1]:
        return None  # what is known is more than this process began with, and its own
    heard = (one for one in reversed(lineage.ancestors) if one.session_id in known.sessions)
    left = next(heard, lineage.ancestors[0])
    votes_forgotten = left.promised < known.promised
    if lineage.repair_id != known.repair_id:
        older = lineage.repair_id in known.former_repair_ids
    elif left.session_id == known.sessions[-1]:
        older = left.sequence < known.sequence
    else:
        older = known.processes >= lineage.forgotten  # the last one that was heard would be named
    if not older and not votes_forgotten:
        return None
    message = f"node {hello.node_id} was started with an older copy of its data folder (rollback detected)"
    return peer_pb2.Refusal(message=message, final=True, older_copy=True, votes_forgotten=votes_forgotten)


def _folder_of(hello: peer_pb2.Hello, known: internal_pb2.PeerFolder | None) -> internal_pb2.PeerFolder:
    """What is to be remembered when a process speaks for the first time, after `known`."""
    folder = internal_pb2.PeerFolder(node_id=hello.node_id, incarnation=hello.incarnation)
    lineage = internal_pb2.Lineage.FromString(hello.lineage)
    if known is not None and known.incarnation == hello.incarnation:
        folder.promised = known.promised
        folder.former_repair_ids[:] = known.former_repair_ids
        if known.repair_id != lineage.repair_id:
            folder.former_repair_ids.append(known.repair_id)
    folder.repair_id = lineage.repair_id
    folder.sessions[:] = [*(one.session_id for one in lineage.ancestors), hello.session_id]
    folder.processes = lineage.forgotten + len(lineage.ancestors)
    return folder


class Statement:
    """What this process tells its peers of its own data folder: nothing before that remembers the process. So no
    sound folder comes back without one that a peer has heard.

    Args:
        storage: the database.
        lineage: up to this process.
        session_id: of this process.
    """

    def __init__(self, storage: Storage, lineage: internal_pb2.Lineage, session_id: int) -> None:
        self.sequence = 0
        """Of the database, as far as it is durable; 0 while nothing is told."""
        self.promised = b""
        self._storage = storage
        self._lineage = lineage
        self._session_id = session_id
        self._entered_at: int | None = None

    def begin(self, batch: WriteBatch) -> int:
        """Somebody is there to be told. Returns the sequence number that has to be durable first.

        `batch` must be the next that is written to the database.
        """
        if self._entered_at is None:
            self._entered_at = self._storage.sequence_number() + 1
            enter_lineage(batch, self._lineage, self._session_id)
        return self._entered_at

    def on_synced(self, sequence: int, promised: int) -> None:
        """Both are durable."""
        if self._entered_at is not None and sequence >= self._entered_at:
            self.sequence, self.promised = sequence, encode_promised(promised)


class RollbackDetector:
    """What this node remembers of its peers.

    Args:
        storage: has the row of earlier processes.
    """

    def __init__(self, storage: Storage) -> None:
        stored = internal_pb2.PeerFolders.FromString(storage.get(Family.META, _KEY) or b"")
        self._folders = {folder.node_id: folder for folder in stored.peers}
        self._welcomed: dict[int, peer_pb2.Hello] = {}
        self._told: dict[int, tuple[int, int, bytes]] = {}  # the last word of each peer, which most packets repeat
        self._news = False

    def has_heard(self, node_id: int, incarnation: bytes) -> bool:
        """Whether this data folder has spoken as a member."""
        known = self._folders.get(node_id)
        return known is not None and known.incarnation == incarnation

    def refuse(self, hello: peer_pb2.Hello) -> peer_pb2.Refusal | None:
        """Why a member is rejected for what its data folder lacks; None when it is welcome."""
        known = self._folders.get(hello.node_id)
        return None if known is None else refuse_older_copy(known, hello)

    def welcome(self, hello: peer_pb2.Hello) -> None:
        """A process of a peer was let in."""
        self._welcomed[hello.node_id] = hello

    def hear(self, node_id: int, session_id: int, sequence: int, promised: bytes) -> None:
        """A peer's process has told what is durable there; 0 while it tells nothing."""
        told = session_id, sequence, promised
        if not sequence or self._told.get(node_id) == told:
            return
        known = self._folders.get(node_id)
        if known is None or known.sessions[-1] != session_id:
            # Not before: the hello of a process that has ended may come after that of the next.
            hello = self._welcomed.get(node_id)
            if hello is None or hello.session_id != session_id or not hello.lineage:
                return
            known = self._folders[node_id] = _folder_of(hello, known)
        self._told[node_id] = told
        if sequence > known.sequence:
            known.sequence, self._news = sequence, True
        if promised > known.promised:
            known.promised, self._news = promised, True

    def tick(self, batch: WriteBatch) -> None:
        """Add the row to `batch` when there is news."""
        if self._news:
            self._news = False
            present = internal_pb2.PeerFolders(peers=self._folders.values())
            batch.put(Family.META, _KEY, present.SerializeToString(deterministic=True))
