"""How a node starts and ends, in one process with its peer."""

import asyncio
import shutil
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from quorumlog import aio
from quorumlog.errors import NotYetAvailable
from quorumlog.node.broker.core.cluster.metadata_group import CATCH_UP_SECONDS
from quorumlog.node.broker.core.cluster.node_health import NodeHealth
from quorumlog.node.broker.core.cluster.replica_manager import ReplicaManager
from quorumlog.node.broker.repair.quarantine_restore import RestoreJob
from quorumlog.node.clock import SystemClock
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import OlderCopy, PortTaken, StorageBusy, StorageFailed
from quorumlog.node.listeners.grpc.servers import Servers
from quorumlog.node.runtime import opening
from quorumlog.node.server import NodeServer
from quorumlog.node.storage.datadir.database import COPY_NAME
from quorumlog.node.storage.datadir.opened import Opened
from quorumlog.node.storage.kv.interface import Family, RecoveryMode, Storage
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.startup.attempts import ATTEMPTS_MAX, COPYING_NAME
from quorumlog.node.storage.startup.interrupt import Interrupted
from quorumlog.node.storage.startup.quarantine import SCRATCH_COPIES_NAME
from quorumlog.proto import client_pb2, peer_pb2
from quorumlog.proto.client_pb2_grpc import AdminStub, LogStub
from quorumlog.tools.diagnosis.examine import examine, judge
from tests.harness.ports import free_ports
from tests.node.listeners.kafka.wire import Wire
from tests.node.starting import deciding, found, started


async def found_to_be_an_older_copy(
    folder: Path, monkeypatch: pytest.MonkeyPatch, *, votes_forgotten: bool = False
) -> tuple[NodeServer, NodeServer]:
    """Return a node that has come back and is turned away for that, and the peer that does it."""
    node, peer = await started(1, folder), await started(2, folder)
    await found(node, peer)
    await node.stop()
    refusal = peer_pb2.Refusal(message="it has held more", final=True, older_copy=True, votes_forgotten=votes_forgotten)
    monkeypatch.setattr(peer, "refuse", lambda hello: refusal)
    return await started(1, folder), peer


@pytest.mark.slow
@pytest.mark.parametrize(
    ("votes_forgotten", "then", "recover"),
    [(False, "enters REPAIR", "--from 1"), (True, "moves its data to quarantine/", "--from 1 --quarantine")],
)
def test_an_older_copy_says_what_its_next_start_will_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, votes_forgotten: bool, then: str, recover: str
) -> None:
    async def main() -> str:
        node, peer = await found_to_be_an_older_copy(tmp_path, monkeypatch, votes_forgotten=votes_forgotten)
        error = await node.failed
        await node.stop()
        await peer.stop()
        assert node._driver is not None
        node._driver._opened.storage.close()
        node._driver._opened.files.close()
        return str(error)

    said = asyncio.run(main())
    assert then in said
    assert said.endswith(f"quorumlog cluster recover TOPIC PARTITION {recover}")


def test_nothing_is_written_to_an_older_copy_that_is_stopped_while_it_is_marked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    marking, go_on = threading.Event(), threading.Event()
    marked: list[tuple[Opened, int]] = []
    mark = Opened.mark_as_older_copy

    def mark_slowly(opened: Opened, *, votes_forgotten: bool) -> None:
        marked.append((opened, opened.storage.sequence_number()))
        marking.set()
        go_on.wait()
        mark(opened, votes_forgotten=votes_forgotten)

    async def main() -> None:
        monkeypatch.setattr(Opened, "mark_as_older_copy", mark_slowly)
        node, peer = await found_to_be_an_older_copy(tmp_path, monkeypatch)
        await asyncio.to_thread(marking.wait)
        assert node.broker is not None
        node.broker.multi.next_batch.put(Family.LOG, b"k", b"an entry that is still to be written")
        stopping = asyncio.create_task(node.stop())
        await asyncio.sleep(0)
        go_on.set()
        await stopping
        assert isinstance(node.failed.result(), OlderCopy)
        await peer.stop()

    asyncio.run(main())
    ((opened, sequence),) = marked
    assert opened.storage.sequence_number() == sequence
    assert opened.watermark.mark.sequence > sequence
    opened.storage.close()
    opened.files.close()


def test_an_older_copy_on_a_disk_that_hangs_can_be_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    marking, go_on = threading.Event(), threading.Event()
    marked: list[Opened] = []

    def hang(opened: Opened, *, votes_forgotten: bool) -> None:
        marked.append(opened)
        marking.set()
        go_on.wait()

    async def main() -> None:
        monkeypatch.setattr(Opened, "mark_as_older_copy", hang)
        node, peer = await found_to_be_an_older_copy(tmp_path, monkeypatch)
        await asyncio.to_thread(marking.wait)
        node.config = replace(node.config, stop_timeout_seconds=0.0)
        await node.stop()
        assert isinstance(node.failed.result(), StorageFailed)
        go_on.set()
        await peer.stop()

    asyncio.run(main())
    (opened,) = marked
    opened.storage.close()
    opened.files.close()


def test_a_node_that_stops_while_its_database_pushes_back_comes_back_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def push_back(*_: object) -> None:
        raise StorageBusy("behind with compaction")

    async def main() -> None:
        node = await started(1, tmp_path)
        await found(node)
        broker = await deciding(node)
        with monkeypatch.context() as patch:
            patch.setattr(RocksStorage, "write", push_back)
            broker.parts.admin.create_topic(
                client_pb2.CreateTopicRequest(name="t", partitions=1, replicas=1), lambda _: None
            )
            broker.pump()
            assert broker.multi.stalled
            await node.stop()

        node = await started(1, tmp_path)
        broker = await deciding(node)
        assert all(replica.counting for replica in broker.multi.replicas.values())
        assert broker.catalogue.topic("t") is None
        await node.stop()

    asyncio.run(main())


async def stopped_member(folder: Path) -> NodeConfig:
    """Leave the data folder of a cluster of one."""
    node = await started(1, folder)
    await found(node)
    await deciding(node)
    await node.stop()
    return node.config


@pytest.mark.slow
def test_a_salvage_that_is_broken_off_again_and_again_loses_nothing(tmp_path: Path) -> None:
    async def start_and_interrupt(config: NodeConfig) -> None:
        node = NodeServer(config)
        node.interrupt()
        with pytest.raises(Interrupted):
            await node.start()
        await node.stop()

    async def main() -> None:
        config = await stopped_member(tmp_path)
        (config.data / "db/CURRENT").unlink()
        for _ in range(ATTEMPTS_MAX):
            await start_and_interrupt(config)
        node = await started(1, tmp_path)
        assert node.broker is not None
        assert len(node.broker.multi.replicas) == 17
        assert node.broker.catalogue.founding is not None
        await node.stop()

    asyncio.run(main())


@pytest.mark.slow
def test_a_node_that_stops_breaks_off_what_it_takes_from_quarantine(tmp_path: Path) -> None:
    copying, go_on = threading.Event(), threading.Event()

    def open_storage(path: Path, mode: RecoveryMode) -> Storage:
        if path.name == COPY_NAME:
            copying.set()
            go_on.wait()
        return RocksStorage(path, mode)

    async def main() -> None:
        config = await stopped_member(tmp_path)
        shutil.copytree(config.data / "db", config.data / "quarantine/0001-wiped/db")
        node = NodeServer(config, open_storage)
        await node.start()
        broker = await deciding(node)
        group = broker.catalogue.group(max(broker.multi.replicas))
        assert group is not None
        broker.parts.recovery._restore.begin(RestoreJob(group, "", lambda: None, lambda *_: None, None, lambda _: None))
        await asyncio.to_thread(copying.wait)
        stopping = asyncio.create_task(node.stop())
        assert node._driver is not None
        while not node._driver.failed:  # noqa: ASYNC110 - nothing else tells that it waits for its threads
            await asyncio.sleep(0.01)
        go_on.set()
        await stopping
        assert not node.failed.done()
        assert not (config.data / SCRATCH_COPIES_NAME).exists()

    asyncio.run(main())


class SlowDisk:
    """Opens no database before it is told to."""

    def __init__(self) -> None:
        self.go_on = threading.Event()

    def __call__(self, path: Path, mode: RecoveryMode) -> Storage:
        self.go_on.wait()
        return RocksStorage(path, mode)


@asynccontextmanager
async def starting(config: NodeConfig) -> AsyncIterator[tuple[NodeServer, Callable[[], Awaitable[None]]]]:
    """A node that says that it is at its database, and what lets it get through."""

    async def go_on() -> None:
        disk.go_on.set()
        await start

    disk = SlowDisk()
    node = NodeServer(config, disk)
    start = asyncio.create_task(node.start())
    try:
        async with asyncio.timeout(30), grpc.aio.insecure_channel(config.client_address) as channel:
            health = await HealthStub(channel).Check(HealthCheckRequest(), wait_for_ready=True)
        assert health.status == HealthCheckResponse.NOT_SERVING
        yield node, go_on
    finally:
        disk.go_on.set()
        await asyncio.wait([start])
        await node.stop()


def at_its_address(node: NodeServer) -> NodeConfig:
    return replace(node.config, client_address=node.identify().client_address)


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_a_node_that_is_long_at_its_database_says_so_and_is_not_given_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        slow, other = await started(1, tmp_path), await started(2, tmp_path)
        await found(slow, other)
        bootstrap = other.identify().client_address
        async with await aio.connect(bootstrap) as client:
            await client.topics.create("orders")
            assert other.broker is not None
            while other.broker.catalogue.topic("orders") is None:  # noqa: ASYNC110 - nothing else tells it
                await asyncio.sleep(0.01)
            await slow.stop()
            monkeypatch.setattr(NodeHealth, "gone", lambda _: {1})  # as after ten seconds of silence
            async with starting(at_its_address(slow)) as (_, go_on):
                (diagnosis,) = [one for one in judge(await examine(bootstrap)) if one.code != "TWO_REPLICAS"]
                assert diagnosis.message.startswith("node 1 is still opening its database")
                assert diagnosis.fix.startswith("wait")
                assert [node.state for node in (await client.cluster.status()).nodes] == ["starting", "member"]
                with pytest.raises(NotYetAvailable, match=r"node 1 is still opening .* may have newer records"):
                    # Without a quorum, listing the internal topics first waits for the catalogue.
                    await client.cluster.recover_all(accept_loss=True, timeout=2 * CATCH_UP_SECONDS)
                await go_on()
                assert await client.cluster.recover_all(accept_loss=True) == {}
                async with await aio.connect(slow.identify().client_address) as at_it, at_it.producer() as producer:
                    await producer.send("orders", b"served again")
        await other.stop()

    asyncio.run(main())


@pytest.mark.slow
def test_a_node_that_is_long_at_its_database_is_not_said_to_wait_for_a_cluster(tmp_path: Path) -> None:
    async def main() -> None:
        former = await started(1, tmp_path)
        await former.stop()
        config = at_its_address(former)
        async with starting(config) as (_, go_on), grpc.aio.insecure_channel(config.client_address) as channel:
            for call in (
                LogStub(channel).Hello(client_pb2.HelloRequest()),
                AdminStub(channel).InitCluster(client_pb2.InitClusterRequest()),
                AdminStub(channel).Status(client_pb2.StatusRequest()),
            ):
                with pytest.raises(grpc.aio.AioRpcError, match="opening its database") as refused:
                    await call
                assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
            await go_on()
            assert (await HealthStub(channel).Check(HealthCheckRequest())).status == HealthCheckResponse.SERVING
            assert (await AdminStub(channel).Status(client_pb2.StatusRequest())).state == "waiting"

    asyncio.run(main())


@pytest.mark.slow
def test_a_node_that_is_stopped_while_it_says_so_gives_its_port_back(tmp_path: Path) -> None:
    async def main() -> None:
        former = await started(1, tmp_path)
        await found(former)
        await former.stop()
        config = at_its_address(former)
        (config.data / "db/CURRENT").unlink()
        async with starting(config) as (node, go_on):
            node.interrupt()
            with pytest.raises(Interrupted):
                await go_on()
        again = NodeServer(config)
        await again.start()
        await again.stop()

    asyncio.run(main())


@pytest.mark.slow
def test_a_client_port_that_is_taken_ends_the_start_only_once_the_salvage_is_through(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SlowDisk()
    answer_clients = Servers.answer_clients

    async def answer_and_go_on(servers: Servers) -> None:
        try:
            await answer_clients(servers)
        finally:
            disk.go_on.set()

    async def main() -> None:
        config = await stopped_member(tmp_path)
        (config.data / "db/CURRENT").unlink()
        monkeypatch.setattr(Servers, "answer_clients", answer_and_go_on)
        with socket.create_server(("127.0.0.1", 0)) as taken:
            node = NodeServer(replace(config, client_address=f"127.0.0.1:{taken.getsockname()[1]}"), disk)
            with pytest.raises(PortTaken, match="client_address"):
                await node.start()
        assert (config.data / "db/CURRENT").exists()
        assert not (config.data / COPYING_NAME).exists()
        await node.stop()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("stopped", [False, True])
def test_while_replicas_open_probes_answer_and_progress_is_logged(tmp_path, monkeypatch, caplog, stopped):
    replaying, go_on, open_replica = threading.Event(), threading.Event(), ReplicaManager._open
    http, amqp = free_ports(2)

    def open_slowly(*args, **options):
        replaying.set()
        assert go_on.wait(30)
        return open_replica(*args, **options)

    async def ask(port, request):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(request)
            return await reader.read(1000)
        finally:
            writer.close()

    async def main():
        config = await stopped_member(tmp_path)
        monkeypatch.setattr(ReplicaManager, "_open", open_slowly)
        monkeypatch.setattr(opening, "REPORT_SECONDS", 0)
        node = NodeServer(replace(config, http_address=f"127.0.0.1:{http}", amqp_address=f"127.0.0.1:{amqp}"))
        start = asyncio.create_task(node.start())
        await asyncio.to_thread(replaying.wait, 30)
        greeting = asyncio.create_task(ask(amqp, b"AMQP\x00\x00\x09\x01"))
        for path, status in (b"/livez", b"200"), (b"/readyz", b"503"), (b"/metrics", b"200"):
            assert (await ask(http, b"GET %s HTTP/1.1\r\n\r\n" % path)).split()[1] == status
        assert not greeting.done()
        if stopped:
            greeting.cancel()
            node.interrupt()
            go_on.set()
            with pytest.raises(Interrupted):
                await start
            await node.stop()
            node = await started(1, tmp_path)
        else:
            go_on.set()
            await start
            assert b"PLAIN" in await greeting
        await deciding(node)
        await node.stop()

    caplog.set_level("INFO", opening.__name__)
    asyncio.run(main())
    assert "9 of 17" in caplog.text
    assert "replayed 0 entries" in caplog.text


def test_a_slow_start_does_not_make_peers_count_as_gone(tmp_path, monkeypatch):
    open_stored, now = ReplicaManager.open_stored, SystemClock.now

    def take_an_hour(*args):
        open_stored(*args)
        monkeypatch.setattr(SystemClock, "now", lambda clock: now(clock) + 3600)

    async def main():
        node, peer = await started(1, tmp_path), await started(2, tmp_path)
        await found(node, peer)
        await asyncio.gather(node.stop(), peer.stop())
        monkeypatch.setattr(ReplicaManager, "open_stored", take_an_hour)
        before = SystemClock().now()
        node = await started(1, tmp_path)
        gone = node.broker.liveness.is_gone(2, before + 3600)
        await node.stop()
        assert not gone

    asyncio.run(main())


@pytest.mark.slow
def test_a_call_with_a_login_that_outlasts_the_start_is_not_served_as_anonymous(tmp_path):
    async def main():
        node, login = await started(1, tmp_path), [("authorization", "Basic YTpi")]
        node.starting = True
        async with grpc.aio.insecure_channel(node.config.client_address) as channel:
            await channel.channel_ready()
            late = channel.stream_unary("/quorumlog.v1.Admin/Status")(metadata=login)
            await late.wait_for_connection()
            await AdminStub(channel).Status(client_pb2.StatusRequest()).code()  # now the node has seen both calls
            node.starting = False
            await late.write(b"")
            code = await late.code()
        await node.stop()
        assert code == grpc.StatusCode.UNAVAILABLE

    asyncio.run(main())


@pytest.mark.slow
def test_a_stopping_node_serves_an_idle_kafka_connection_until_its_disk_fails(tmp_path, monkeypatch):
    monkeypatch.setattr("quorumlog.node.server.DRAIN_SECONDS_MAX", 3600)
    monkeypatch.setattr("quorumlog.node.listeners.kafka.connection.DRAINED_SECONDS", 0)
    monkeypatch.setattr("quorumlog.node.listeners.kafka.connection.REDIRECT_SECONDS", 3600)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    config = NodeConfig(1, tmp_path, "127.0.0.1:0", "127.0.0.1:0", coordination=False, kafka_address=address)

    async def main():
        node = NodeServer(replace(config, stop_timeout_seconds=3600))
        await node.start()
        await found(node)
        await deciding(node)
        with Wire(address) as wire:
            await asyncio.to_thread(wire.call, "Metadata", 9, topics=[])
            stopping = asyncio.create_task(node.stop())
            await asyncio.sleep(0.1)
            assert (await asyncio.to_thread(wire.call, "Metadata", 9, topics=[]))["brokers"]
            node._driver.fail(StorageFailed("a sync failed"))
            await asyncio.wait_for(stopping, 10)
            assert wire.is_closed()
        node._driver._opened.storage.close()
        node._driver._opened.files.close()

    asyncio.run(main())
