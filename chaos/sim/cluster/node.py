"""One simulated machine: its disk, its clock, and the process on it while one runs."""

import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, override

from quorumlog.chaos.sim.cluster.stage import WatchedNode
from quorumlog.chaos.sim.cluster.storage import DatabaseCopy, SimQuarantine
from quorumlog.chaos.sim.cluster.watching import WatchedBroker
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.components import ComponentOptions
from quorumlog.node.broker.core.peers.outbox import Lane, Packet
from quorumlog.node.broker.repair.entry_repair import ENTRY_COST_BYTES
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import StorageCorrupt, StorageError, StorageFailed
from quorumlog.node.listeners.amqp.connection import amqp_connections
from quorumlog.node.listeners.kafka.connection import kafka_connections
from quorumlog.node.listeners.mqtt.connection import mqtt_connections
from quorumlog.node.net.connection import ListenerContext
from quorumlog.node.net.link import Link, StreamHandler
from quorumlog.node.peer.handshake import KnownPeers, PeerHandshake
from quorumlog.node.storage.datadir.identity import Founder, Founding, Identity, IdentityState, save_identity
from quorumlog.node.storage.datadir.memory_files import SimulatedCrash
from quorumlog.node.storage.datadir.memory_files import SyncToken as FileSyncToken
from quorumlog.node.storage.datadir.opened import Opened
from quorumlog.node.storage.datadir.votes import VOTES_NAME
from quorumlog.node.storage.datadir.watermark import WatermarkPacer
from quorumlog.node.storage.kv.interface import Family, Storage
from quorumlog.node.storage.kv.memory import SyncToken
from quorumlog.node.storage.startup.open import open_node
from quorumlog.node.timers import Timers
from quorumlog.proto import internal_pb2, peer_pb2
from quorumlog.raft import Configuration, HardState, NodeId

if TYPE_CHECKING:
    from quorumlog.chaos.sim.cluster.world import World


ADMIN: Final = "admin"
CALLER: Final = RequestContext("simulator", ADMIN)

AGAIN_SECONDS: Final = 0.0005
"""The delay before a broker with work left is pumped again."""

READ_SECONDS_MIN: Final = 0.00025
"""The minimum delay before a cold read starts, and again before its result is delivered."""

KEEPALIVE_SECONDS: Final = 2.0
"""After this long without a sign of life a client breaks its connection."""

PIECE_SIZE_BYTES: Final = 1000
"""The snapshot chunk size: small, so that the simulation's small snapshots still take several chunks."""

WAKE_SECONDS_MIN: Final = 1e-6
"""The minimum wake-up delay in world time, to absorb rounding between the node's clock and the world's."""


class DiskCopy(NamedTuple):
    """A whole disk as it was."""

    files: dict[str, bytes]
    database: DatabaseCopy


class _Sync(NamedTuple):
    """A sync that has begun, and the terms and votes that it covers."""

    session_id: int
    token: SyncToken
    votes_token: FileSyncToken | None
    states: Mapping[int, HardState]
    done: Callable[[], None]


class Losable(Protocol):
    """A call or stream that is lost when the node's process ends."""

    sent_at: float

    def lose(self) -> None:
        """The process is gone."""


class SimNode(WatchedNode):
    """A node whose broker the simulator drives directly, with no event loop and no threads."""

    world: World
    version = "simulated"
    starting = False
    expelled = None

    def __init__(self, world: World, node_id: int) -> None:
        super().__init__(world, node_id)
        self.address = f"node{node_id}:7070"
        self.api = ClientApi(self)
        self.listeners: dict[str, Callable[[Link], StreamHandler]] = {}
        self.timers = Timers()
        self.sync_held = False
        self.sync_slowness = 1.0
        self.link_bytes_per_second = 0.0
        """Overrides `Faults.bulk_bytes_per_second` for the links to this node."""
        self.paused = False
        self.restart_seconds: float | None = None
        """Overrides the world's delay for the next restart."""
        self.dead = False
        """Never to be started again."""
        self._unnoticed = False
        self._lives: set[bytes] = set()
        self._promised: dict[bytes, int] = {}  # by incarnation: how much of its votes file was durable last
        self._robbed_of_votes: set[bytes] = set()
        self.configurations: dict[int, Configuration] = {}
        """The Raft configuration of each replica when the last process ended, by Raft group."""
        self.calls: list[Losable] = []
        self.streams: list[Losable] = []
        self.broken: set[int] = set()
        """The nodes in `heard` whose stream has since broken. That does not end their session."""
        self.peers: dict[int, bytes] = {}
        """The incarnation of each peer that the current process talks to, by node id."""
        self._held: list[_Sync] = []
        self._backlog: list[Callable[[], object]] = []
        self._wake_at: float | None = None
        self._in_burst = False

    def wake(self) -> None:
        """See ApiHost. Requests arrive through `enter`, which pumps the broker anyway."""

    @override
    def lose_disk(self) -> None:
        """See WatchedNode."""
        super().lose_disk()
        self.configurations = {}

    def go_back(self, copy: DatabaseCopy) -> None:
        """Roll the database back to a copy from `SimStorage.present`."""
        older = self._make_storage(copy.database_id)
        older.fill(copy)
        self.database.storage = older

    def copy_disk(self) -> DiskCopy:
        """What a snapshot of the disk holds, for `restore_disk`."""
        names = self.files.list_names("")
        files = {name: data for name in names if (data := self.files.read(name)) is not None}
        return DiskCopy(files, self.storage.copy())

    def restore_disk(self, copy: DiskCopy) -> None:
        """Roll the whole disk back to `copy`."""
        self.lose_disk()
        for name, data in copy.files.items():
            self.files.replace(name, data)
        self.go_back(copy.database)

    def prepare(self) -> None:
        """Create the data folder, as a first start does, and leave the node uninitialized."""
        opened = open_node(self.files, self.database, NodeId(self.node_id), self.world.rng.randbytes)
        self.incarnation = opened.identity.incarnation
        opened.close()

    def descriptor(self) -> internal_pb2.NodeDescriptor:
        """The descriptor that this node advertises."""
        return internal_pb2.NodeDescriptor(
            node_id=self.node_id,
            incarnation=self.incarnation,
            client_address=self.address,
            peer_address=f"node{self.node_id}:7170",
            host=f"host{self.node_id}",
            admitted_at_version=self.opened.identity.admitted_at_version if self.opened is not None else 0,
        )

    # ------------------------------------------------------------------------------------------------ begin and end

    def start(self) -> None:
        """Open the data folder and run, as a member or as an uninitialized node."""
        world = self.world
        assert self.broker is None
        try:
            self.opened = open_node(self.files, self.database, NodeId(self.node_id), world.rng.randbytes)
            self.files.crash_after_steps = None
            for watcher in world.watchers:
                watcher.on_opened(self, self.opened)
            self._on_opened(self.opened)
            identity = self._identify(self.opened.identity)
        except StorageFailed as error:
            self.exit(str(error))
            return
        except SimulatedCrash:
            self.exit("the power goes while it opens its data folder")
            return
        self.incarnation = self.opened.identity.incarnation
        self._begin_session()
        world.tell(f"node {self.node_id} starts, {self.opened.state.value}")
        if identity is not None:
            self.join(replace(self.opened, identity=identity))

    def _on_opened(self, opened: Opened) -> None:
        """Record a data loss that only peers can detect: it caused neither a new incarnation nor REPAIR, or it rolled
        the node back to before those. Peers may detect lost votes even during and after REPAIR.
        """
        incarnation = opened.identity.incarnation
        if self.robbed and opened.votes.promised < self._promised.get(incarnation, 0):
            self._robbed_of_votes.add(incarnation)
        life = incarnation + opened.repair_id
        self._unnoticed = life in self._lives and (self._unnoticed or self.robbed)
        self._lives.add(life)
        self.robbed = False

    def _begin_session(self) -> None:
        self.session_id = self.world.rng.getrandbits(60) + 1
        self.api = ClientApi(self)
        self.timers = Timers()
        self._held = []
        self._backlog = []
        self._wake_at = None
        self._in_burst = False
        self.heard = {}
        self.broken = set()
        self.peers = {}

    def join(self, opened: Opened) -> None:
        """Run as a member of the cluster."""
        self.opened = opened
        self.votes_durable = opened.votes.rows()
        self.handshake = PeerHandshake(self.descriptor(), self.session_id, opened.lineage)
        self.pacer = WatermarkPacer(opened.watermark.mark.sequence)
        try:
            self.broker = self._make_broker(opened)
            self.api.access.attach(self.broker)
            shared = ListenerContext(self.api, self.broker.config, self.clock)
            self.listeners = {
                "kafka": kafka_connections(shared),
                "amqp": amqp_connections(shared),
                "mqtt": mqtt_connections(shared),
            }
            self._known_peers = KnownPeers(self.broker)
            self.broker.start()
            self._on_nodes_changed()
        except StorageFailed as error:
            self.exit(str(error))
            return
        for watcher in self.world.watchers:
            watcher.on_started(self)
        self.world.connect(self)
        self.pump()

    def _identify(self, identity: Identity) -> Identity | None:
        """Make this node a member if the bootstrap record or an admission names it; None if it stays uninitialized."""
        founding = self.world.founding
        founders = tuple(Founder(NodeId(node.node_id), node.incarnation) for node in founding.nodes)
        if identity.state is IdentityState.MEMBER:
            return identity
        if Founder(identity.node_id, identity.incarnation) not in founders:
            return None
        record = Founding(founding.cluster_id, founders, founding.SerializeToString(deterministic=True))
        member = identity.founded(record)
        save_identity(self.files, member)
        return member

    def _make_broker(self, opened: Opened) -> Broker:
        world = self.world
        pace = self.world.pace
        broker = WatchedBroker(
            self,
            config=NodeConfig(
                self.node_id,
                Path("/none"),
                self.address,
                f"node{self.node_id}:7170",
                tick_seconds=pace.tick_seconds,
                heartbeat_ticks=pace.heartbeat_ticks,
                retention_check_seconds=pace.retention_check_seconds,
                erase_seconds=pace.erase_seconds,
                ack_linger_seconds=pace.ack_linger_seconds,
                produce_timeout_seconds=pace.produce_timeout_seconds,
                scrub_bytes_per_second=pace.scrub_bytes_per_second,
                scrub_period_seconds=pace.scrub_period_seconds,
                stop_timeout_seconds=pace.stop_timeout_seconds,
                transactional_id_retention_seconds=pace.transactional_id_retention_seconds,
            ),
            opened=opened,
            founding=world.founding,
            descriptor=self.descriptor(),
            session_id=self.session_id,
            clock=self.clock,
            timers=self.timers,
            rng=random.Random(world.rng.getrandbits(64)),
            coordination=world.coordination(self.node_id),
            syncer=self,
            cold_reader=_ColdReads(self),
            archive_reader=world.archive_reader(self),
            quarantine=SimQuarantine(self.database, world.rng.randbytes),
            send=self._send,
            reclaim=lambda family, start, end: None,
            on_synced=self._on_synced,
            on_nodes_changed=self._on_nodes_changed,
            on_coordination=lambda sender, session, payload: None,
            endpoints=[("kafka", f"node{self.node_id}:9092")] if world.advertises_kafka else (),
            options=ComponentOptions(group_settings=world.group_settings),
        )
        broker.parts.snapshots.chunk_size_bytes = PIECE_SIZE_BYTES
        broker.parts.entry_repair.answer_size_bytes_max = PIECE_SIZE_BYTES
        if pace.scarce_bytes:
            broker.multi.tails.size_bytes_max = pace.scarce_bytes
            broker.multi.readers.applied.job_bytes = pace.scarce_bytes
        if pace.crowded:
            broker.multi.groups_per_turn_max = 4
            # About the number of unquiesced groups, so ticks are slowed at times.
            broker.ticker.groups_per_tick_max = 15
            broker.parts.retention.groups_per_tick_max = 2
            broker.parts.retention.patience_seconds = 3.0
            broker.parts.entry_repair.tick_cost_bytes_max = 8 * ENTRY_COST_BYTES
            broker.parts.compactor.keys_max = 5
            broker.parts.snapshot_scheduler.replay_cost_min = 4
            broker.parts.snapshot_scheduler.quiet_seconds = 1.0
        return broker

    def hello(self, peer: SimNode) -> peer_pb2.Hello:
        """The first frame of a stream to a peer."""
        assert self.broker is not None
        return self.handshake.hello(self.broker, peer.node_id, Lane.CONTROL)

    def expels(self, peer: SimNode) -> bool:
        """Whether this node would tell a peer that it is no member, whereupon that one refuses its clients."""
        refusal = self.handshake.refuse(peer.hello(self), self.broker)
        return refusal is not None and refusal.expelled

    def refuse(self, hello: peer_pb2.Hello) -> peer_pb2.Refusal | None:
        """Return why a peer's stream is refused. If it is accepted, remember the peer and return None."""
        assert self.broker is not None
        refusal = self.handshake.refuse(hello, self.broker)
        if refusal is None:
            self.api.access.on_peer_version(hello.security_version)
            if self._known_peers.welcome(hello):
                self._on_nodes_changed()
        return refusal

    def _on_nodes_changed(self) -> None:
        """Close the streams of former peers."""
        assert self.broker is not None
        before = self.peers
        self.peers = {peer.node_id: peer.incarnation for peer in self._known_peers.peers()}
        for node_id, incarnation in before.items():
            if self.peers.get(node_id) != incarnation:
                self.heard.pop(node_id, None)
                self.broker.on_disconnected(node_id)

    def crash(self) -> None:
        """Lose the process, and everything that was not synced."""
        self._end(f"node {self.node_id} loses its power")

    def exit(self, reason: str) -> None:
        """The process ends by itself, as it must after a failure of its disk; the world starts it again."""
        self._end(f"node {self.node_id} exits: {reason}")
        self.world.count("exits")
        self.world.on_exit(self)

    def _fatal(self) -> tuple[type[StorageError], ...]:
        """The errors that may end the process. Corruption may only if it is in META, which a node cannot run
        without.
        """
        meta_corrupted = any(family is Family.META for family, _ in self.storage.corrupted)
        return (StorageFailed, StorageCorrupt) if meta_corrupted else (StorageFailed,)

    def _end(self, what: str) -> None:
        self._leave()
        self.opened = None
        keep = self.lose_unsynced()
        self.paused = False
        self.world.tell(f"{what}; {keep} unsynced batches are left")
        self._say_gone()

    def end_older_copy(self, refusal: peer_pb2.Refusal) -> None:
        """Exit because a peer has detected that this data folder was rolled back."""

        def end() -> None:
            assert self.opened is not None
            # Set this first, because the mark may persist even if its sync fails.
            self.robbed = self._unnoticed or (refusal.votes_forgotten and self.incarnation in self._robbed_of_votes)
            self.opened.mark_as_older_copy(votes_forgotten=refusal.votes_forgotten)
            self.world.count("older_copies_refused")
            self.exit(refusal.message)

        self.enter(end)

    def stop(self) -> None:
        """Stop cleanly, with everything synced. This does not transfer leadership."""
        assert self.broker is not None
        assert self.opened is not None
        try:
            self.broker.snapshot_all()
            self.broker.pump()
            self.opened.close()
        except self._fatal() as error:
            self.exit(str(error))
            return
        self._leave()
        self.opened = None
        self.world.tell(f"node {self.node_id} stops")
        self._say_gone()

    def accept(self, listener: str, link: Link) -> StreamHandler:
        """Open a client's connection on one of `listeners`. Its invariants are checked from now on."""
        connection = self.listeners[listener](link)
        self.connections.add(connection)
        return connection

    def _leave(self) -> None:
        if self.broker is not None:
            replicas = self.broker.multi.replicas
            self.configurations = {group_id: replica.raft.configuration for group_id, replica in replicas.items()}
        self.broker = None
        self.connections.clear()
        self.device.heal()

    def _say_gone(self) -> None:
        for calls in (self.calls, self.streams):
            lost = list(calls)
            calls[:] = []
            for call in lost:
                call.lose()
        self.world.disconnect(self)

    # ------------------------------------------------------------------------------------------------ pauses

    def pause(self) -> None:
        """Pause the process as SIGSTOP does. Its inputs queue up, and clients disconnect after the keepalive
        timeout.
        """
        self.paused = True
        self.world.after(KEEPALIVE_SECONDS, self._lose_clients)

    def _lose_clients(self) -> None:
        if not self.paused:
            return
        before = self.world.clock.now() - KEEPALIVE_SECONDS
        for calls in (self.calls, self.streams):
            for call in [call for call in calls if call.sent_at <= before]:
                call.lose()
        self.world.after(KEEPALIVE_SECONDS / 4, self._lose_clients)

    def resume(self) -> None:
        """Resume the process, and run the queued inputs."""
        self.paused = False
        backlog, self._backlog = self._backlog, []
        for action in backlog:
            self.enter(action)
        self._wake_at = None
        self.pump()

    def enter(self, action: Callable[[], object], *, urgent: bool = False) -> None:
        """Run `action` in the process, if there is one: now, or after its pause.

        As in the server, the next loop iteration batches it with other inputs, unless it is `urgent`.
        """
        if self.broker is None:
            return
        if self.paused:
            self._backlog.append(action)
            return
        try:
            action()
        except self._fatal() as error:
            self.exit(str(error))
            return
        world = self.world
        if urgent or not world.faults.burst_max:
            self.pump()
        elif not self._in_burst:
            self._in_burst = True
            self._wake_by(world.clock.now() + world.rng.random() * world.faults.burst_max)

    # ------------------------------------------------------------------------------------------------ Syncer

    def submit(self, *, votes: bool, done: Callable[[], None]) -> None:
        """See Syncer."""
        token = self.storage.begin_sync()
        votes_token = self.files.begin_sync(VOTES_NAME) if votes else None
        states = self.opened.votes.rows() if votes and self.opened is not None else {}
        faults = self.world.faults
        seconds = self.world.rng.uniform(faults.sync_min, faults.sync_max) * self.sync_slowness
        seconds += self.storage.backlog_seconds()
        self.world.after(seconds, partial(self._finish_sync, _Sync(self.session_id, token, votes_token, states, done)))

    def _finish_sync(self, sync: _Sync) -> None:
        if self.session_id != sync.session_id or self.broker is None:
            return
        if self.sync_held:
            self._held.append(sync)
            return
        try:
            self.storage.finish_sync(sync.token)
            if sync.votes_token is not None:
                if self.files.fail_next_sync:
                    raise StorageFailed(f"syncing {VOTES_NAME} failed: made to fail")
                self.files.finish_sync(sync.votes_token)
                self.votes_durable.update(sync.states)
        except StorageFailed as error:
            self.exit(str(error))
            return
        self.enter(sync.done, urgent=True)

    def hold_syncs(self) -> None:
        """Let no sync finish until `release_syncs`."""
        self.sync_held = True

    def release_syncs(self) -> None:
        """Let the syncs that were held finish, and the later ones in their time."""
        self.sync_held = False
        held, self._held = self._held, []
        for sync in held:
            self._finish_sync(sync)

    # ------------------------------------------------------------------------------------------- iterations

    def pump(self) -> None:
        """Let the broker work, and make sure that its next deadline wakes it."""
        broker = self.broker
        if broker is None or self.paused:
            return
        self._in_burst = False
        try:
            again = broker.pump()
            self._publish_watermark()
        except self._fatal() as error:
            self.exit(str(error))
            return
        for watcher in self.world.watchers:
            watcher.on_step(self)
        self._arm(again=again)

    def _on_synced(self, sequence: int, promised: int) -> None:
        assert self.opened is not None
        self.opened.watermark.note(sequence, promised)
        self._promised[self.incarnation] = promised
        self.pacer.on_synced(sequence)

    def _publish_watermark(self) -> None:
        assert self.opened is not None
        sequence = self.pacer.take(self.clock.now())
        if sequence is not None:
            self.opened.watermark.publish(sequence)
            self.pacer.on_published()

    def _arm(self, *, again: bool) -> None:
        now = self.world.clock.now()
        if again:
            self._wake_by(now + AGAIN_SECONDS)
        elif (due := self.timers.next_due()) is not None:
            self._wake_by(max(self.clock.world_time(due), now + WAKE_SECONDS_MIN))

    def _wake_by(self, wake_at: float) -> None:
        if self._wake_at is None or wake_at < self._wake_at or self._wake_at <= self.world.clock.now():
            self._wake_at = wake_at
            self.world.at(wake_at, partial(self._wake, self.session_id, wake_at))

    def _wake(self, session_id: int, wake_at: float) -> None:
        if self.session_id != session_id or self.broker is None or self.paused or self._wake_at != wake_at:
            return
        self._wake_at = None
        self.enter(lambda: self.timers.run(self.clock.now()), urgent=True)

    def on_clock_changed(self) -> None:
        """Reschedule the next wake-up after the node's clock has jumped or changed its rate."""
        self._wake_at = None
        self.pump()

    def _send(self, peer: int, lane: Lane, packet: Packet) -> None:
        self.world.send(self, peer, lane, packet)


class _ColdReads:
    """Simulates the thread that reads old records. The node runs on before the read, and before it gets the result."""

    def __init__(self, node: SimNode) -> None:
        self._node = node

    def submit[T](self, read: Callable[[Storage], T], done: Callable[[T], None]) -> None:
        """See ColdReader."""
        node = self._node
        session_id = self._node.session_id

        def later(action: Callable[[], object]) -> None:
            def act() -> None:
                if node.session_id == session_id:
                    node.enter(action)

            late_max = node.world.faults.read_max
            node.world.after(READ_SECONDS_MIN + (late_max and node.world.rng.uniform(0.0, late_max)), act)

        later(lambda: later(partial(done, read(node.storage))))
