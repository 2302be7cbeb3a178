"""Single faults: what they do, that they can be ended at any time, and what shows that they bit."""

import asyncio
import os
import random
import resource
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

import pytest

from quorumlog.chaos.cluster.clients import ClientProgram
from quorumlog.chaos.cluster.observer import ClusterObserver
from quorumlog.chaos.cluster.preload import NO_ORDERS, Preload
from quorumlog.chaos.cluster.supervisor import Node, Supervisor, node_number_of
from quorumlog.chaos.faults.catalogue import FAULTS, without_workers
from quorumlog.chaos.faults.fault import Fault, Layout, Scene, wait
from quorumlog.chaos.faults.limits import Limit
from quorumlog.chaos.faults.processes import process_state
from quorumlog.errors import InvalidRequest
from quorumlog.node.net.binding import stop_listening
from quorumlog.proto import client_pb2 as pb
from quorumlog.testing.proxy import CLIENTS, Proxy

pytestmark = [pytest.mark.slow, pytest.mark.processes]

WAIT_SECONDS = 20.0
LAYOUT = Layout(nodes=3, replicas=2, victims=(2,), topic="orders", partitions=4, workloads=("log",))
PROCESSES = ("kill", "kill_all", "pause", "restart_storm", "rolling")
LINKS = (
    "halves",
    "isolate",
    "one_way",
    "ring",
    "bridge",
    "flapping",
    "lost_replies",
    "lost_requests",
    "client_delay",
    "delay",
    "rate",
    "stall",
    "reset",
)
DISKS = ("flip", "truncate", "delete", "wipe", "old_copy")
KERNEL = ("slow_sync", "slow_disk", "sync_error", "write_error", "read_error", "disk_full", "clock")
POWER = ("power_cut", "power_cut_all")
SERVES = "import signal; print('up', flush=True); signal.pause()"
USES_ITS_DISK = """
import os, pathlib, sys, time
log = os.open(pathlib.Path(sys.argv[2]).with_name("data") / "log", os.O_CREAT | os.O_APPEND | os.O_RDWR)
while time.time():
    for call in (os.write, log, b"x" * 1000), (os.fsync, log), (os.pread, log, 1000, 0):
        try: call[0](*call[1:])
        except OSError: pass
    time.sleep(0.001)
"""
FILES = {"db/000007.sst": 5000, "db/000009.log": 300, "db/CURRENT": 16, "votes": 64, "quarantine/1/000001.sst": 100}


class Dim(ClusterObserver):
    """Sees that its nodes are members and have heard of each other, and nothing else."""

    incarnation = b"first"

    async def statuses(self, seconds: float = 1.0) -> dict[int, pb.StatusResponse]:
        nodes = [pb.NodeInfo(node_id=number, up=True) for number in (1, 2, 3)]
        return {number: pb.StatusResponse(nodes=nodes, incarnation=self.incarnation) for number in (1, 2, 3)}


class Stage:
    """Three nodes and a client, processes that do nothing, and a proxy that nobody dials."""

    def __init__(self, folder: Path, library: Path | None) -> None:
        self.folder = folder
        self.library = library

    async def __aenter__(self) -> Scene:
        nodes = [self._node(number) for number in (1, 2, 3)]
        self._supervisor = await Supervisor(nodes).__aenter__()
        self._proxy = Proxy(lambda own, remote: None, random.Random(1))
        self._client = ClientProgram("log", self.folder / "log.log", "timeit", "import signal; signal.pause()")
        self._client.start()
        return Scene(self._supervisor, self._proxy, Dim(nodes), random.Random(1), {"log": self._client})

    async def __aexit__(self, *error: object) -> None:
        self._client.end()
        await self._proxy.__aexit__(*error)
        await self._supervisor.__aexit__(*error)

    def _node(self, number: int) -> Node:
        folder = self.folder / str(number)
        node = Node(
            number,
            folder,
            self.folder / f"{number}.log",
            client_address="127.0.0.1:1",
            peer_address="127.0.0.1:2",
            client_advertised="127.0.0.1:1",
            peer_advertised="127.0.0.1:3",
            settings={},
            program=("-S", "-c", SERVES if self.library is None else USES_ITS_DISK),
            preload=Preload(self.library, folder / "preload", folder) if self.library else None,
        )
        for name, size in FILES.items():
            path = node.data / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"\0" * size)
        return node


def made(scene: Scene, kind: str, **parameters: Any) -> Fault:
    drawn = FAULTS[kind].draw(random.Random(1), LAYOUT)
    return FAULTS[kind](scene, drawn | {"age_seconds": 0.0} | parameters)  # no copy has to grow old


def words_of(pid: int | None) -> list[str]:
    return Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1]


async def until_up(node: Node) -> int:
    while node.last_words() != "up":  # noqa: ASYNC110 - nothing else tells it
        await asyncio.sleep(0.01)
    assert node.pid is not None
    return node.pid


async def until_copied(fault: Fault, node: Node) -> None:
    """Wait until `old_copy` has started the node again. The fault cannot go on before the caller's next await."""
    seen, heard_by_all = asyncio.Event(), fault._heard_by_all

    async def held(node: Node) -> bool:
        await seen.wait()
        return await heard_by_all(node)

    fault._heard_by_all = held
    while node.starts == 1:  # noqa: ASYNC110 - nothing else tells it
        await asyncio.sleep(0.01)
    seen.set()


def on_stage(folder: Path, play: Any, library: Path | None = None) -> None:
    async def run() -> None:
        async with Stage(folder, library) as scene, asyncio.timeout(WAIT_SECONDS):
            await play(scene)

    asyncio.run(run())


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("kind", sorted(without_workers()))
def test_a_fault_can_be_ended_before_it_began_and_twice(tmp_path: Path, library: Path, kind: str) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, kind)
        await fault.stop()
        assert fault.effect == {}
        await fault.start()
        await fault.stop()
        await fault.stop()
        assert fault.targets
        assert not any(node.held for node in scene.supervisor.nodes)

    on_stage(tmp_path, play, library if FAULTS[kind].needs_preload else None)


@pytest.mark.parametrize("kind", ["kill", "kill_all", "restart_storm"])
def test_what_is_killed_shows_its_exit_code(tmp_path: Path, kind: str) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, kind)
        await fault.start()
        while not fault.effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        await fault.stop()
        assert -9 in flat(fault.effect.values())

    on_stage(tmp_path, play)


def test_a_paused_node_shows_its_state_and_goes_on(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, "pause", node=2)
        await fault.start()
        assert fault.targets
        assert fault.effect["state"] == "T"
        pid = fault.effect["pid"]
        await fault.stop()
        while process_state(pid) == "T":  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)

    on_stage(tmp_path, play)


@pytest.mark.parametrize("kind", ["descriptors", "memory"])
def test_a_node_gets_no_more_than_it_has_until_the_end(tmp_path: Path, kind: str) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, kind, node=2)
        assert isinstance(fault, Limit)
        pid = await until_up(scene.supervisor.node(2))
        before = resource.prlimit(pid, fault.limit)
        await fault.start()
        assert resource.prlimit(pid, fault.limit) == (fault.used(pid), before[1])
        await fault.stop()
        assert resource.prlimit(pid, fault.limit) == before

    on_stage(tmp_path, play)


def test_a_node_that_takes_no_connection_lacks_descriptors(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, "descriptors", node=2)
        pid = await until_up(scene.supervisor.node(2))
        await fault.start()
        while not fault.effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        assert fault.effect == {"pid": pid, "limit": 3}
        await fault.stop()

    on_stage(tmp_path, play)


def test_a_node_that_may_open_nothing_while_it_starts_is_not_blamed(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        node = scene.supervisor.node(2)
        pid = await until_up(node)
        fault = made(scene, "descriptors", node=2)
        await fault.start()
        os.kill(pid, signal.SIGABRT)
        await node.until_ended()
        await fault.stop()
        assert node.exits[0].expected

    on_stage(tmp_path, play)


def test_a_node_that_ends_without_memory_is_not_blamed(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, "memory", node=2)
        node = scene.supervisor.node(2)
        pid = await until_up(node)
        await fault.start()
        with node.log.open("a") as log:
            log.write("Traceback (most recent call last)\n")
        os.kill(pid, signal.SIGSEGV)
        while not fault.effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        await fault.stop()
        assert fault.effect["exit_code"] == -signal.SIGSEGV
        assert node.exits[0].expected
        assert node.bugs() == []
        with node.log.open("a") as log:
            log.write("Traceback (most recent call last)\n")
        assert len(node.bugs()) == 1

    on_stage(tmp_path, play)


def test_a_limit_has_not_bitten_a_node_that_another_fault_kills_and_goes_on_to_the_next(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, "descriptors", node=2)
        node = scene.supervisor.node(2)
        pid = await until_up(node)
        await fault.start()
        node.end()
        while not fault.effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        await fault.stop()
        assert fault.effect["pid"] != pid

    on_stage(tmp_path, play)


def test_a_client_that_is_killed_starts_at_once_in_another_life(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        client = scene.clients["log"]
        first = client.pid
        fault = made(scene, "client_kill")
        await fault.start()
        await fault.stop()
        assert fault.targets == ["client log"]
        assert fault.effect == {"killed": first, "started": client.pid}
        client.check()
        while not (words := words_of(client.pid)):  # noqa: ASYNC110 - nothing else tells that it has them
            await asyncio.sleep(0.01)
        assert words[-2:] == ["--life", "2"]

    on_stage(tmp_path, play)


def test_a_twin_is_told_whose_part_it_plays(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        client = scene.clients["log"]
        client.end()
        client.start()
        for life in ("3", "4"):
            twin = client.twin()
            twin.start()
            while not (words := words_of(twin.pid)):  # noqa: ASYNC110 - nothing else tells that it has them
                await asyncio.sleep(0.01)
            twin.end()
            assert words[-4:] == ["--twin-of", "2", "--life", life]

    on_stage(tmp_path, play)


def test_the_identities_that_a_twin_says_it_took_are_kept(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, "client_twin")
        await fault.start()
        with (tmp_path / "log-twin-1.log").open("a") as file:
            file.write("a warning\nit takes itself for producer 7\n")
        assert fault.has_taken_effect
        await fault.stop()
        assert fault.effect == {"identities": ["it takes itself for producer 7"]}
        scene.clients["log"].check()

    on_stage(tmp_path, play)


def test_a_client_stands_still_for_longer_than_its_session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.chaos.faults.clients.STILL_SECONDS", 0.2)

    async def play(scene: Scene) -> None:
        client = scene.clients["log"]
        assert client.pid is not None
        fault = made(scene, "client_pause")
        await fault.start()
        while not fault.effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        assert fault.effect == {"pid": client.pid, "still_seconds": 0.2}
        assert process_state(client.pid) == "T"
        await fault.stop()
        while process_state(client.pid) == "T":  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)

    on_stage(tmp_path, play)


def test_a_rolling_restart_has_bitten_when_it_has_come_to_every_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    serving = [3]

    async def status(_: ClusterObserver, number: int) -> Any:
        return SimpleNamespace(state="member") if number in serving else None

    monkeypatch.setattr(Dim, "status", status)

    async def play(scene: Scene) -> None:
        fault = made(scene, "rolling", order=[3, 1, 2])
        await fault.start()
        while not scene.supervisor.node(1).exits:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        assert fault.effect == {}
        serving.extend([1, 2])
        while not fault.effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        assert [number for number, *_ in fault.effect["exits"]] == [3, 1, 2]
        await fault.stop()

    on_stage(tmp_path, play)


def test_a_node_that_is_down_is_not_killed_again_but_another_one(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        first = FAULTS["kill"](scene, {"node": 1})
        second = FAULTS["kill"](scene, {"node": 1})
        await first.start()
        await second.start()
        assert first.targets == ["node 1"]
        assert second.targets in (["node 2"], ["node 3"])
        assert second.effect["exit_code"] == -9
        await first.stop()
        await second.stop()

    on_stage(tmp_path, play)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("kind", ["kill", "kill_all", "power_cut_all"])
def test_a_kill_while_all_are_down_waits_for_one_that_is_up(tmp_path: Path, library: Path, kind: str) -> None:
    async def play(scene: Scene) -> None:
        before = made(scene, "kill_all")
        fault = made(scene, kind)
        await before.start()
        killing = asyncio.create_task(fault.start())
        await asyncio.sleep(0)
        await before.stop()
        await killing
        await fault.stop()
        assert -9 in flat(fault.effect.values())

    on_stage(tmp_path, play, library)


class Admin:
    """A cluster that does at once what it is asked for, but empties a node only when it is allowed to."""

    def __init__(self, scene: Scene) -> None:
        self.cluster = self
        self.members = {node.node_id for node in scene.supervisor.nodes}
        self.draining: set[int] = set()
        self.empties = asyncio.Event()
        self.asked = asyncio.Event()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        pass

    async def balance(self, **_: Any) -> tuple[()]:
        return ()

    async def status(self, **_: Any) -> Any:
        return SimpleNamespace(nodes=[])  # from a node that is out of date

    async def drain(self, node_id: int, *, end: bool = False, validate_only=False, **_: Any) -> tuple[str, ...]:
        self._check(node_id in self.members)
        if validate_only:
            return ()
        self.draining ^= {node_id} if end == (node_id in self.draining) else set()
        self.asked.set()
        return ("a replica",)

    async def remove(self, node_id: int, **_: Any) -> None:
        self._check(node_id in self.draining and self.empties.is_set())
        self.members.remove(node_id)
        self.draining.remove(node_id)

    async def add(self, address: str, **_: Any) -> None:
        self._check(address == "127.0.0.1:3")
        self.members.add(12)

    def _check(self, possible: bool) -> None:
        if not possible:
            raise InvalidRequest("this is refused", hint="ask again")


def with_admin(monkeypatch: pytest.MonkeyPatch, scene: Scene) -> Admin:
    admin = Admin(scene)
    monkeypatch.setattr("quorumlog.aio.connect", lambda *_, **__: admin)
    return admin


@pytest.mark.parametrize("kind", ["drain", "replace"])
def test_a_node_that_is_not_empty_when_its_fault_ends_is_taken_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    async def play(scene: Scene) -> None:
        admin = with_admin(monkeypatch, scene)
        fault = made(scene, kind, node=2)
        await fault.start()
        await admin.asked.wait()
        assert admin.draining == {2}
        await fault.stop()
        assert admin.draining == set()
        await fault.stop()
        assert admin.members == {1, 2, 3}
        assert fault.effect == {}

    on_stage(tmp_path, play)


def test_a_node_that_is_replaced_is_stopped_for_good_and_a_fresh_one_has_its_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def play(scene: Scene) -> None:
        admin = with_admin(monkeypatch, scene)
        admin.empties.set()
        node = scene.supervisor.node(2)
        former, pid = node.data, node.pid
        fault = made(scene, "replace", node=2)
        await fault.start()
        while not fault.effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        await fault.stop()
        assert fault.effect == {"removed": 2, "added": 12}
        assert admin.members == {1, 3, 12}
        assert admin.draining == set()
        assert [one.pid for one in node.exits] == [pid]
        assert (node_number_of(node.node_id), node.number) == (2, 2)
        assert former.exists()
        assert not node.data.exists()

    on_stage(tmp_path, play)


@pytest.mark.parametrize("kind", LINKS)
def test_ways_are_as_before_when_a_fault_of_links_is_over(tmp_path: Path, kind: str) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, kind)
        await fault.start()
        await fault.stop()
        for a, b in fault.parameters["ways"]:
            way = scene.network.way(a, b)
            assert not way.held
            assert not way.stall_in_frame
            assert (way.delay_seconds, way.jitter_seconds, way.rates) == (0.0, 0.0, [])

    on_stage(tmp_path, play)


def test_what_another_partition_holds_already_is_held_by_the_second_as_well(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        one = made(scene, "isolate", ways=[[1, 2]], afterwards="resume")
        two = made(scene, "halves", ways=[[1, 2]], afterwards="resume")
        await one.start()
        chunk = asyncio.create_task(scene.network.way(1, 2).until_open())
        await asyncio.sleep(0)
        await two.start()
        await two.stop()
        assert not chunk.done()
        await one.stop()
        await chunk
        assert one.effect == two.effect == {"chunks_held": 1}

    on_stage(tmp_path, play)


@pytest.mark.parametrize("kind", ["isolate", "flapping"])
def test_a_partition_has_bitten_when_something_was_held(tmp_path: Path, kind: str) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, kind, ways=[[1, 2]], cut_seconds=WAIT_SECONDS, healed_seconds=0.0)
        await fault.start()
        before = fault.has_taken_effect
        chunk = asyncio.create_task(scene.network.way(1, 2).until_open())
        await asyncio.sleep(0)
        assert (before, fault.has_taken_effect) == (False, True)
        await fault.stop()
        await chunk

    on_stage(tmp_path, play)


def test_a_request_reaches_the_node_and_the_reply_is_lost_with_the_connection(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        heard = asyncio.Event()

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            assert await reader.readexactly(3) == b"ask"
            heard.set()
            writer.write(b"done")
            with suppress(ConnectionResetError):
                await reader.read()
            writer.close()

        assert isinstance(scene.network, Proxy)
        server = await asyncio.start_server(answer, "127.0.0.1", 0)
        port = await scene.network.listen(2, server.sockets[0].getsockname(), for_clients=True)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        fault = made(scene, "lost_replies", ways=[[2, CLIENTS]], cut_seconds=WAIT_SECONDS)
        await fault.start()
        assert fault.targets == ["2>clients"]
        writer.write(b"ask")
        await heard.wait()
        while not fault.has_taken_effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        await fault.stop()
        with pytest.raises(ConnectionResetError):
            await reader.read()
        assert fault.effect == {"chunks_held": 1, "resets": 1}
        await stop_listening(server)

    on_stage(tmp_path, play)


def test_a_disk_that_was_just_emptied_is_troubled_when_there_is_something_on_it(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        wipe, flip = made(scene, "wipe"), made(scene, "flip")
        await wipe.start()
        flipping = asyncio.create_task(flip.start())
        await asyncio.sleep(0)
        await wipe.stop()
        data = scene.supervisor.node(2).data
        data.mkdir()
        (data / "CURRENT").write_text("MANIFEST-000001")
        await flipping
        assert [one["file"] for one in flip.effect["harm"]] == ["CURRENT", "CURRENT"]
        await flip.stop()

    on_stage(tmp_path, play)


def test_a_folder_goes_back_to_what_it_was(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        node = scene.supervisor.node(2)
        (node.data / "votes").write_text("as it was")
        fault = made(scene, "old_copy")
        starting = asyncio.create_task(fault.start())
        await until_copied(fault, node)
        (node.data / "votes").write_text("with one more")
        await starting
        assert (node.data / "votes").read_text() == "as it was"
        assert fault.effect == {"harm": [{"folder": "data", "age_seconds": 0.0}]}
        await fault.stop()

    on_stage(tmp_path, play)


def test_a_folder_does_not_go_back_to_that_of_a_former_member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def play(scene: Scene) -> None:
        node = scene.supervisor.node(2)
        (node.data / "votes").write_text("of the former")
        fault = made(scene, "old_copy")
        starting = asyncio.create_task(fault.start())
        await until_copied(fault, node)
        monkeypatch.setattr(Dim, "incarnation", b"second")
        (node.data / "votes").write_text("of the present one")
        await starting
        assert (node.data / "votes").read_text() == "of the present one"
        assert fault.effect
        await fault.stop()

    on_stage(tmp_path, play)


def test_two_delays_of_one_way_add_up_and_end_by_themselves(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        way = scene.network.way(1, 2)
        one = made(scene, "delay", ways=[[1, 2]], delay_seconds=0.1, jitter_seconds=0.2)
        two = made(scene, "delay", ways=[[1, 2]], delay_seconds=0.3, jitter_seconds=0.0)
        await one.start()
        await two.start()
        assert way.delay_seconds == pytest.approx(0.4)
        await one.stop()
        assert (way.delay_seconds, way.jitter_seconds) == pytest.approx((0.3, 0.0))
        await two.stop()
        assert way.delay_seconds == 0.0

    on_stage(tmp_path, play)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("kind", DISKS)
def test_what_is_done_to_a_disk_is_told_exactly_and_is_drawn_from_its_seed(tmp_path: Path, kind: str) -> None:
    harms = []

    async def play(scene: Scene) -> None:
        fault = made(scene, kind)
        await fault.start()
        node = scene.supervisor.node(2)
        assert fault.targets == ["node 2"]
        assert node.pid is None
        left = {
            str(path.relative_to(node.data)): path.stat().st_size for path in node.data.rglob("*") if path.is_file()
        }
        harms.append((fault.effect["harm"], left))
        await fault.stop()

    on_stage(tmp_path / "1", play)
    on_stage(tmp_path / "2", play)
    assert harms[0] == harms[1]
    assert "quarantine/1/000001.sst" not in str(harms[0][0])


def test_flipped_bits_are_those_that_are_told(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, "flip", files="table")
        await fault.start()
        content = (scene.supervisor.node(2).data / "db/000007.sst").read_bytes()
        flipped = {(at, bit) for at, byte in enumerate(content) for bit in range(8) if byte >> bit & 1}
        assert flipped == {(one["at"], one["bit"]) for one in fault.effect["harm"]}
        await fault.stop()

    on_stage(tmp_path, play)


def test_a_class_of_files_that_is_not_there_gives_way_to_the_next(tmp_path: Path) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, "delete", files="manifest")
        await fault.start()
        assert [one["file"] for one in fault.effect["harm"]] == ["db/000007.sst"]
        await fault.stop()

    on_stage(tmp_path, play)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("aim", [{"node": 2, "all_nodes": False}, {"all_nodes": True}])
@pytest.mark.parametrize("kind", KERNEL)
def test_what_the_kernel_answers_shows_and_is_as_before_when_it_is_over(
    tmp_path: Path, library: Path, kind: str, aim: dict[str, Any]
) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, kind, **aim)
        await fault.start()
        assert fault.targets == (["node 1", "node 2", "node 3"] if aim["all_nodes"] else ["node 2"])
        while not fault.effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        await fault.stop()
        for node in scene.supervisor.nodes:
            assert node.preload is not None
            assert node.preload.orders() == NO_ORDERS

    on_stage(tmp_path, play, library)


@pytest.mark.sweep(quick=0)
def test_a_victim_that_is_down_cannot_read_once_it_starts_and_no_other_node_takes_its_place(
    tmp_path: Path, library: Path
) -> None:
    async def play(scene: Scene) -> None:
        kill, fault = made(scene, "kill", node=2), made(scene, "read_error", times=1)
        await kill.start()
        await fault.start()
        assert fault.targets == ["node 2"]
        assert not fault.effect
        await kill.stop()
        while not fault.effect:  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        await fault.stop()

    on_stage(tmp_path, play, library)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("kind", POWER)
def test_a_power_cut_tells_what_was_lost(tmp_path: Path, library: Path, kind: str) -> None:
    async def play(scene: Scene) -> None:
        nodes = scene.supervisor.nodes if kind == "power_cut_all" else [scene.supervisor.node(2)]
        logs = [node.data / "log" for node in nodes]
        while not all(log.exists() for log in logs):  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.01)
        fault = made(scene, kind, node=2)
        await fault.start()
        assert fault.targets == [f"node {node.number}" for node in nodes]
        assert not any(node.pid for node in nodes)
        assert -9 in flat(fault.effect.values())
        lost = fault.effect["lost"].values() if kind == "power_cut_all" else [fault.effect["lost"]]
        assert all(one["changes"] for one in lost), "the name of the log was never synced"
        await fault.stop()

    on_stage(tmp_path, play, library)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("kind", POWER)
def test_a_power_cut_that_took_nothing_did_not_bite(
    tmp_path: Path, library: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr("quorumlog.chaos.faults.power.lose_unsynced", lambda *_: {"undone": 0, "tails": []})

    async def play(scene: Scene) -> None:
        fault = made(scene, kind, node=2)
        await fault.start()
        await fault.stop()
        assert not fault.effect

    on_stage(tmp_path, play, library)


@pytest.mark.sweep(quick=0)
def test_the_power_goes_without_waiting_for_another_sync_where_one_hangs_already(
    tmp_path: Path, library: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.chaos.faults.power.BUSY_SECONDS", 1000)

    async def play(scene: Scene) -> None:
        slow = FAULTS["slow_sync"](scene, {"node": 2, "delay_seconds": 1000})
        await slow.start()
        await wait(WAIT_SECONDS, lambda: slow.has_taken_effect)
        cut = made(scene, "power_cut", node=2)
        await asyncio.wait_for(cut.start(), WAIT_SECONDS)
        assert cut.effect["lost"]
        await cut.stop()
        await slow.stop()

    on_stage(tmp_path, play, library)


@pytest.mark.sweep(quick=0)
def test_before_all_lose_their_power_the_disks_of_a_majority_are_busy(tmp_path: Path, library: Path) -> None:
    async def play(scene: Scene) -> None:
        fault = made(scene, "power_cut_all", nodes=[1, 3], busy_seconds=1000)
        starting = asyncio.create_task(fault.start())
        first, second, third = (node.preload for node in scene.supervisor.nodes)
        assert first is not None
        assert second is not None
        assert third is not None
        while not (first.count("syncs_delayed") and third.count("syncs_delayed")):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert second.orders() == NO_ORDERS
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)
        assert first.orders() == third.orders() == NO_ORDERS
        await fault.stop()

    on_stage(tmp_path, play, library)


def test_what_a_disk_has_lost_does_not_come_back_with_a_power_cut(tmp_path: Path, library: Path) -> None:
    async def play(scene: Scene) -> None:
        wipe, cut = made(scene, "wipe"), made(scene, "power_cut_all")
        await wipe.start()
        await cut.start()
        assert not scene.supervisor.node(2).data.exists()
        await cut.stop()
        await wipe.stop()

    on_stage(tmp_path, play, library)


def flat(values: Any) -> list[Any]:
    found: list[Any] = []
    for value in values:
        found += flat(value) if isinstance(value, Sequence) and not isinstance(value, str) else [value]
    return found
