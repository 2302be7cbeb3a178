"""Opens a data folder: loads the node's identity and votes, and checks the database for lost writes.

The order, each step standing on the ones before it:

1. lock the folder;
2. read the identity; a folder of another node, another cluster or a newer format is refused, untouched;
3. read the votes file and the watermark;
4. cut a torn record off the database's manifest. Leave the database closed if it falls short of the watermark without
   tables that the manifest does not list, for opening deletes these; otherwise cut its write-ahead log where it has a
   gap, beyond which it would be replayed;
5. open the database strictly; if that refuses - a flipped bit does it, but so does what an ordinary power cut leaves
   in the unsynced tail - put copies of its write-ahead log aside and open it up to the first record that does
   not check;
6. let the watermark judge database and votes file. At or above it only unsynced bytes are gone, and the node starts as
   usual;
7. write into database and votes file what only the other one knows of votes;
8. copy a whole database that a damaged table would keep from taking writes, and only then let the database compact:
   while it is behind with that, it refuses writes.

    lost                          what is left                                             so the node
    ---------------------------   ------------------------------------------------------   -------------
    votes file, or its end        the database knows every term and vote as well           is whole
    database, or its end          the votes file knows every term and vote                 is in REPAIR
    watermark                     either of the two may lack its end; the other knows      is in REPAIR
    watermark and database        the votes file; were its end lost too, nobody would see  is in REPAIR
    votes file and one of those   nobody knows what the node has voted                     is wiped
    identity                      nobody knows whose all this is                           is wiped
    all since a backup            peers know of more, and had the watermark raised         is one of these

A node that has forgotten enters REPAIR: it draws a new repair id, durable before anything else is done, and every
replica that does not hold it is not whole. A node that cannot tell any more what it voted, or who it is, is *wiped*:
it comes back as a new incarnation that waits. In a wiped or new folder the identity comes last, so that a crash on the
way never leaves half an identity. Nothing is ever deleted; what cannot be used is moved to `quarantine/`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.storage.datadir.database import Database
from quorumlog.node.storage.datadir.files import FileSystem
from quorumlog.node.storage.datadir.identity import (
    IDENTITY_NAME,
    Identity,
    IdentityState,
    check_identity,
    load_identity,
    new_identity,
    save_identity,
)
from quorumlog.node.storage.datadir.lineage import continue_lineage
from quorumlog.node.storage.datadir.opened import NodeState, Opened, Severity
from quorumlog.node.storage.datadir.repair_flags import replicas_by_wholeness
from quorumlog.node.storage.datadir.votes import (
    VOTES_NAME,
    VoteRecord,
    VotesFile,
    hard_states_of,
    merge_hard_states,
    put_hard_state,
)
from quorumlog.node.storage.datadir.watermark import (
    NEVER_REPAIRED,
    NO_DATABASE,
    NOT_REACHED,
    WATERMARK_NAME,
    Mark,
    Watermark,
)
from quorumlog.node.storage.kv.interface import Family, RecoveryMode, Storage
from quorumlog.node.storage.startup.attempts import COPYING_NAME, counted
from quorumlog.node.storage.startup.replace import salvage
from quorumlog.node.storage.startup.verify import OWNER_KEY, Verifier
from quorumlog.raft.types import NodeId

CREATING_NAME = "creating"
"""A file that is there from before the first file of a new folder is made until after the identity is."""


def open_node(
    files: FileSystem,
    database: Database,
    node_id: NodeId,
    draw: Callable[[int], bytes],
    cluster_id: bytes | None = None,
) -> Opened:
    """Open the data folder of a node, making it when it is empty. Blocks.

    Args:
        files: the data folder; its lock is held until `Opened.close`.
        database: the database in it.
        node_id: from the configuration.
        draw: returns that many random bytes.
        cluster_id: the cluster (16 bytes) that the configuration names, if it names one.

    Raises WrongDataFolder, FormatTooNew, StorageLocked, StorageFailed; the folder is unlocked again then.
    """
    files.lock()
    opening = _Opening(files, database, node_id, draw, cluster_id)
    try:
        return opening.run()
    except Exception:
        opening.abandon()
        raise


class _Opening(Verifier):
    """The steps of one opening, and what they have found so far."""

    def run(self) -> Opened:
        identity, lost = self._read_identity()
        if identity is None:
            return self._start_over(lost)
        if self._files.exists(CREATING_NAME):
            self._files.remove(CREATING_NAME)
            self._files.sync_folder()
        votes_lost = self._open_votes()
        forgotten = self._judge(identity)
        votes_lost = votes_lost or self._judge_votes()
        if forgotten is None:
            self._restore_votes(votes_lost)
            votes_lost = None
            forgotten = self._replace_damaged()
        if forgotten is not None:
            if identity.state is IdentityState.WAITING:
                return self._wipe(f"{forgotten}; the node was uninitialized, so no data is lost")
            if votes_lost is not None:
                return self._wipe(f"{forgotten}, and {votes_lost}: this node's Raft votes are lost")
            if self._exchanged:
                return self._wipe(f"{forgotten}, with the durability marker: this node's Raft votes are lost")
            return self._enter_repair(identity, forgotten)
        self._own(identity)
        return self._opened(identity, self._state_when_nothing_is_missing(identity))

    def abandon(self) -> None:
        """Close what is open after a failure."""
        try:
            self._close_parts()
        finally:
            self._files.close()

    # --- what is there -----------------------------------------------------------------------------------------------

    def _read_identity(self) -> tuple[Identity | None, str | None]:
        """Return the identity, or None and why it is lost; (None, None) when there is no such file."""
        try:
            identity = load_identity(self._files)
        except StorageCorrupt as error:
            return None, str(error)
        if identity is not None:
            check_identity(identity, self._node_id, self._cluster_id, self._files.describe())
        return identity, None

    def _open_votes(self) -> str | None:
        """Open the votes file; return why it is lost, None when it is not."""
        try:
            self._votes = VotesFile.open(self._files)
        except StorageCorrupt as error:
            return str(error)
        return None

    def _judge_votes(self) -> str | None:
        """Let the watermark judge the votes file; return why it counts as lost, None when it does not."""
        assert self._votes is not None, "it could be opened"
        if self._watermark is not None and self._votes.promised < self._watermark.mark.promised:
            self._votes.close()
            self._votes = None
            return f"votes file {self._files.describe(VOTES_NAME)} is truncated"
        if self._votes.torn_bytes:
            self._find(
                Severity.INFO,
                f"the last {self._votes.torn_bytes} bytes of the votes file were torn and are discarded; they were "
                "never acknowledged",
                "nothing to do",
            )
        return None

    def _make_database(self, identity: Identity) -> Storage:
        """Make an empty database, unless one is open. Its rows are put into a table at once: a lost log does not take
        them along.
        """
        storage = self._storage = self._storage or self._database.open(RecoveryMode.TOLERATE_TAIL)
        self._own(identity)
        storage.flush()
        return storage

    def _own(self, identity: Identity) -> None:
        """Let the database say whose it is; one of an earlier release did not."""
        assert self._storage is not None, "a database is open"
        if self._storage.get(Family.META, OWNER_KEY) != identity.incarnation:
            batch = self._storage.new_batch()
            batch.put(Family.META, OWNER_KEY, identity.incarnation)
            self._storage.write(batch)
            self._storage.sync()

    # --- what becomes of it ------------------------------------------------------------------------------------------

    def _restore_votes(self, votes_lost: str | None) -> None:
        """Let the votes file hold all that the database knows of terms and votes; it is made again when it is lost."""
        assert self._storage is not None, "a whole database is open"
        known = hard_states_of(self._storage)
        if self._votes is None:
            self._votes = VotesFile.create(self._files, known)
            self._find(
                Severity.WARNING,
                f"{votes_lost}; it was rebuilt from the database, which is intact and has {len(known)} groups",
                "check the disk (dmesg, smartctl)",
            )
        behind = []
        for group_id, state in known.items():
            merged = merge_hard_states(state, self._votes.get(group_id))
            assert merged is not None, "one of the two is known"
            if merged != self._votes.get(group_id):
                behind.append(VoteRecord(group_id, merged.term, merged.vote))
        if behind:
            self._votes.append(behind)
            self._votes.sync()
        self._restore_hard_states(self._storage, self._votes)

    def _restore_hard_states(self, storage: Storage, votes: VotesFile) -> None:
        """Let the database hold all that the votes file knows, so that either may be lost later: a crash may leave a
        term in the one and not in the other, and nobody writes it again before it changes. The lineage goes with it:
        from here on the database holds more than the last process has left behind.
        """
        assert self._watermark is not None, "it says which database this is"
        batch = storage.new_batch()
        self._lineage = continue_lineage(storage, batch, self._watermark.mark.repair_id, votes.promised)
        known = hard_states_of(storage)
        for group_id, kept in votes.rows().items():
            if kept != known.get(group_id):
                put_hard_state(batch, group_id, kept)
        if not batch.is_empty():
            storage.write(batch)
            storage.sync()

    def _state_when_nothing_is_missing(self, identity: Identity) -> NodeState:
        if identity.state is IdentityState.WAITING:
            return NodeState.WAITING
        assert self._storage is not None, "a whole database is open"
        assert self._watermark is not None, "it has judged the database"
        repair_id = self._watermark.mark.repair_id
        if repair_id == NEVER_REPAIRED:
            return NodeState.WHOLE
        whole, in_repair = replicas_by_wholeness(self._storage, repair_id)
        if whole and not in_repair:
            return NodeState.WHOLE
        self._find(
            Severity.ERROR,
            f"this node entered REPAIR at an earlier start ({repair_id.hex()}); {len(whole)} replicas are repaired, "
            f"{len(in_repair)} are still in repair: {in_repair}",
            REPAIR_FIX,
        )
        return NodeState.REPAIR

    def _enter_repair(self, identity: Identity, forgotten: str) -> Opened:
        """Draw a new repair id and make it durable before anything else; replace a database that cannot be used.

        That one keeps its place until the new one is finished: a crash on the way loses nothing of what can be read.
        """
        repair_id = self._draw(16)
        reason = f"{forgotten}; the node entered REPAIR"
        folder, saved = None, "nothing in it can be used"
        if self._foreign:
            folder = self._quarantine("database", reason)
            self._database.move(folder)
        beside = self._storage is None and self._database.exists()
        # Before a vote is restored: that write may lift the database above its old mark, and nothing would be missing.
        database_id = NO_DATABASE if self._storage is None else self._storage.database_id()
        self._mark(Mark(database_id, NOT_REACHED, repair_id))
        if self._storage is None:
            if beside:
                self._storage = self._database.make_copy()
                saved = self._salvage(self._storage)
            self._storage = self._make_database(identity)
        self._restore_votes(None)
        sequence = self._storage.sequence_number()
        self._storage.sync()
        self._mark(Mark(self._storage.database_id(), sequence, repair_id))
        if beside:
            # From the mark on the new one counts: a start after a crash finishes this.
            self._close_storage()
            folder = self._quarantine("database", reason)
            self._database.move(folder)
            self._database.take_copy()
            self._storage = self._database.open(RecoveryMode.TOLERATE_TAIL)
        replaced = ""
        if folder is not None:
            replaced = f". The database was moved to {self._files.describe(folder)} and a new one made; {saved}"
        self._find(Severity.ERROR, f"this node entered REPAIR ({repair_id.hex()}): {forgotten}{replaced}", REPAIR_FIX)
        return self._opened(identity, NodeState.REPAIR)

    def _salvage(self, target: Storage) -> str:
        """Copy what can be read into `target`, unless that has ended too many starts."""
        assert self._votes is not None, "without them the node is wiped"
        try:
            with counted(self._files) as begin:
                return salvage(self._database, target, self._votes.rows(), begin)
        except StorageCorrupt as error:
            return f"nothing was salvaged from it: {error}"

    def _mark(self, mark: Mark) -> None:
        if self._watermark is None:
            assert self._votes is not None, "without them the node is wiped"
            self._watermark = Watermark.create(self._files, replace(mark, promised=self._votes.promised))
        else:
            self._watermark.adopt(mark.database_id, mark.sequence, mark.repair_id)

    def _wipe(self, reason: str) -> Opened:
        """Give up this incarnation.

        The identity goes first: were the votes file made again while it still stood, a crash in between would leave a
        member of the cluster that has forgotten its votes and does not know it.
        """
        self._close_parts()
        return self._start_over(reason)

    def _start_over(self, reason: str | None) -> Opened:
        """Make the folder of a node that waits, after moving aside whatever is there.

        Args:
            reason: why the identity that is there counts no more; None when there is none.
        """
        cut_off = reason is None and self._files.exists(CREATING_NAME)
        wiped = None if cut_off else self._move_all_aside(reason)
        self._files.replace(CREATING_NAME, b"")
        if self._database.exists() and self._open_database():
            self._database.move(self._quarantine("database", "the creation of this data folder was interrupted"))
        identity = new_identity(self._node_id, self._draw)
        storage = self._make_database(identity)
        sequence = storage.sequence_number()
        storage.sync()
        self._watermark = Watermark.create(self._files, Mark(storage.database_id(), sequence))
        self._votes = VotesFile.create(self._files, {})
        self._restore_hard_states(storage, self._votes)
        save_identity(self._files, identity)
        self._files.remove(CREATING_NAME)
        self._files.sync_folder()
        if wiped is None:
            return self._opened(identity, NodeState.WAITING)
        self._find(
            Severity.ERROR,
            f"{wiped}. This node is now incarnation {identity.incarnation.hex()} and must be readmitted to its cluster",
            "keep the other nodes running, acknowledged records are on them; add this node to the cluster as a new "
            "one, and keep quarantine/ until every group has all its replicas",
        )
        return self._opened(identity, NodeState.WIPED)

    def _move_all_aside(self, reason: str | None) -> str | None:
        """Move every part of a former node to quarantine, the identity first; return what to tell, None if none is."""
        names = [name for name in (IDENTITY_NAME, VOTES_NAME, WATERMARK_NAME) if self._files.exists(name)]
        if not names and not self._database.exists():
            return None
        reason = reason or f"data folder {self._files.describe()} holds data, but its identity file is lost"
        folder = self._quarantine("wiped", reason)
        for name in names:
            self._files.move(name, f"{folder}/{name}")
        if self._database.exists():
            self._database.move(folder)
        return f"{reason}; everything was moved to {self._files.describe(folder)}"

    # --- the parts ---------------------------------------------------------------------------------------------------

    def _opened(self, identity: Identity, state: NodeState) -> Opened:
        assert self._storage is not None, "opening ends with a database"
        assert self._votes is not None, "opening ends with a votes file"
        assert self._watermark is not None, "opening ends with a watermark"
        self._files.remove(COPYING_NAME)  # left where the database that it speaks of was moved away
        self._storage.begin_compaction()
        findings = tuple(self._findings)
        return Opened(
            self._files, self._storage, identity, self._votes, self._watermark, state, findings, self._lineage
        )


REPAIR_FIX = (
    "keep the other nodes running: acknowledged records are on them. Replicas in REPAIR catch up automatically, and "
    "neither vote nor lead until then; check the disk (dmesg, smartctl), and keep quarantine/ until the repair is "
    "complete"
)
