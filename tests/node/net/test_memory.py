"""Who has room, who pauses, and who is hung up on."""

import asyncio
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack
from itertools import chain, repeat
from unittest.mock import patch

import pytest

from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.broker.core.resources.request_memory import CALL_BYTES, MemoryAccount, MemoryPool
from quorumlog.node.clock import ManualClock
from quorumlog.node.listeners.grpc.log_service import LogService
from quorumlog.node.net.memory_watch import MemoryWatch, ProcessUsage
from quorumlog.node.net.metering import CURRENT_RESERVATION
from quorumlog.node.net.shedding import MemoryHolder, MemoryThreshold, largest
from quorumlog.node.net.sockets import Accepted, Sockets
from quorumlog.node.net.throttle import CostThrottle
from quorumlog.proto import client_pb2 as pb
from tests.node.broker.lone_broker import batch
from tests.node.listeners.grpc.calls import Call, Host

pytestmark = pytest.mark.processes

LIMIT = 64 << 20


def using(used_mib, descriptors=0):
    return lambda: ProcessUsage(used_mib << 20, range(descriptors))


def test_the_second_half_is_for_those_who_hold_little_and_a_call_that_ends_gives_all_back() -> None:
    pool = MemoryPool(LIMIT)
    greedy, beside, modest = pool.open("a"), pool.open("a"), pool.open("b")
    greedy.hold(LIMIT // 2)
    assert (greedy.has_room, beside.has_room, modest.has_room) == (False, False, True)
    greedy.hold(LIMIT // 2)
    assert not modest.has_room
    greedy.close()
    greedy.release(1000)
    assert (greedy.has_room, beside.has_room, pool.held_bytes) == (False, True, 2 * CALL_BYTES)
    modest.close()
    pool.end_round({"a", "b"})
    assert list(pool.accounts) == ["a"]


def test_without_room_a_fetch_is_throttled_and_a_subscription_goes_on_later() -> None:
    host, reservation = Host(), MemoryPool(LIMIT).open("a")
    host.lone.create("t")
    call = Call([pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", batch=batch([b"x"]))])])

    async def produce() -> None:
        CURRENT_RESERVATION.set(reservation)
        reservation.request_bytes = 1000
        reservation.hold(1000)
        await LogService(ClientApi(host)).Produce(None, call)  # type: ignore[arg-type]  # what it uses of them is there

    asyncio.run(produce())
    assert reservation.account.held_bytes == CALL_BYTES
    reservation.hold(LIMIT)
    answers: list[pb.FetchResponse] = []
    wanted = [pb.FetchPartition(topic="t")]
    host.broker.parts.fetching.fetch(pb.FetchRequest(partitions=wanted), answers.append, reservation)
    error = answers.pop().partitions[0].error
    assert (error.code, error.retriable) == (pb.THROTTLED, True)
    assert "raise the node's memory_bytes" in error.hint
    opening = pb.SubscribeRequest(open=pb.SubscribeOpen(partitions=wanted, credit_bytes=1000))
    host.broker.parts.subscribing.open(opening, answers.append, reservation)
    host.lone.pass_time(10)
    assert not answers
    reservation.release(LIMIT)
    host.lone.pass_time(1)
    assert len(answers[0].partitions[0].batches) == 1


def test_only_costly_connections_pause_and_for_as_long_as_they_took() -> None:
    async def scene() -> None:
        clock, costly, busy = ManualClock(), MemoryAccount(), MemoryAccount()
        pace = CostThrottle(clock)
        for _ in range(10):
            pace.on_worked(busy, clock.now() - 0.03)
            await asyncio.sleep(0)
        for _ in range(2):
            pace.on_worked(costly, clock.now() - 0.03)
        clock.advance(0.05)
        assert (pace.is_paused(costly), pace.is_paused(busy)) == (True, False)
        clock.advance(0.02)
        assert not pace.is_paused(costly)
        pace.on_worked(busy, clock.now() - 0.02, weight=6)  # as for an offset commit
        clock.advance(0.1)
        assert (pace.is_paused(busy), pace.is_paused(MemoryAccount()), pace.pauses) == (True, False, True)

    asyncio.run(scene())


def test_the_fewest_are_hung_up_on() -> None:
    holders = [MemoryHolder(size, Accepted(size, 1, "a", 0)) for size in (1, 50, 2, 30)]
    assert [holder.size_bytes for holder in largest(holders, 10)] == [50, 30]
    assert largest(holders, 83) == []


def test_a_node_that_stays_large_passes_a_mark_once() -> None:
    mark = MemoryThreshold(3200, 1 / 2)
    assert [used for used in (1600, 1700, 1750, 1799, 1801, 1000, 1601) if mark.is_passed(used)] == [1700, 1801, 1601]


@pytest.mark.skipif(sys.platform != "linux", reason="as Linux has it")
def test_an_ipv6_connection_is_found_after_pysyncobj_has_patched_the_socket_module() -> None:
    import pysyncobj  # noqa: F401

    try:
        listener = socket.create_server(("::1", 0), family=socket.AF_INET6)
    except OSError:
        pytest.skip("no IPv6 loopback")
    port = listener.getsockname()[1]
    with listener, socket.create_connection(("::1", port)) as caller, listener.accept()[0] as served:
        (found,) = Sockets().accepted_at([port], range(served.fileno() + 1))
        assert found.address == f"[::1]:{caller.getsockname()[1]}"


@pytest.mark.skipif(sys.platform != "linux", reason="as Linux has it")
def test_a_connection_is_found_with_what_it_has_sent_and_hung_up_on() -> None:
    sockets = Sockets()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with socket.create_connection(address) as caller, listener.accept()[0] as served:
            descriptors = range(max(listener.fileno(), served.fileno()) + 1)
            caller.sendall(b"12345")
            served.recv(5)
            (found,) = sockets.accepted_at([address[1]], descriptors)
            assert (found.address, found.received_bytes) == (f"127.0.0.1:{caller.getsockname()[1]}", 5)
            sockets.hang_up(found)
            with pytest.raises(ConnectionResetError):
                caller.recv(1)


@pytest.mark.skipif(sys.platform != "linux", reason="as Linux has it")
@pytest.mark.parametrize(
    ("held_mib", "used_mib", "hung_up"),
    [(100, [1100, 1400], False), (0, [1300, 1500], False), (0, [1600], True), (0, [1000, 1500], True)],
)
def test_a_large_node_hangs_up_for_growth_and_not_for_what_it_has_granted_or_for_its_swing(
    held_mib: int, used_mib: list[int], hung_up: bool
) -> None:
    async def scene() -> None:
        watch, pool = MemoryWatch(2 << 30), MemoryPool(256 << 20)
        watch._look(using(1500))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = listener.getsockname()
            watch._pools[address[1]] = pool
            with socket.create_connection(address) as caller, listener.accept()[0] as served:
                reservation = pool.open(f"127.0.0.1:{caller.getsockname()[1]}")
                reservation.hold(held_mib << 20)
                for used in used_mib:
                    watch._look(using(used, served.fileno() + 1))
                assert reservation.is_over == hung_up

    asyncio.run(scene())


@pytest.mark.skipif(sys.platform != "linux", reason="as Linux has it")
def test_a_port_at_which_it_has_hung_up_takes_nobody_new_until_the_memory_is_back() -> None:
    async def scene() -> None:
        watch, pool = MemoryWatch(2 << 30), MemoryPool(256 << 20)
        watch._clock = ManualClock()  # type: ignore[assignment]  # the pause would end by itself

        def is_hung_up_on_at(used_mib: int) -> bool:
            caller = sockets.enter_context(socket.create_connection(listener.getsockname()))
            served = sockets.enter_context(listener.accept()[0])
            reservation = pool.open(f"127.0.0.1:{caller.getsockname()[1]}")
            watch._recover(used_mib << 20)
            watch._look(using(used_mib, served.fileno() + 1))
            return reservation.is_over

        with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as sockets:
            watch._pools[listener.getsockname()[1]] = pool
            assert [is_hung_up_on_at(used) for used in (1100, 1500, 1100, 1000)] == [False, True, True, False]

    asyncio.run(scene())


@pytest.mark.skipif(sys.platform != "linux", reason="as Linux has it")
def test_a_scan_after_growth_goes_ahead_of_the_loop_and_acts_on_the_memory_at_its_end():
    async def scene():
        watch, pool = MemoryWatch(2 << 30), MemoryPool(256 << 20)
        scan = watch._sockets.accepted_at
        usual_seconds = sys.getswitchinterval()
        used_mib = 800

        def scan_during_a_flood(ports, descriptors):
            nonlocal used_mib
            assert sys.getswitchinterval() > usual_seconds
            used_mib = 1500
            return scan(ports, descriptors)

        with socket.create_server(("127.0.0.1", 0)) as listener:
            watch._pools[listener.getsockname()[1]] = pool
            with socket.create_connection(listener.getsockname()) as caller, listener.accept()[0] as served:
                reservation = pool.open(f"127.0.0.1:{caller.getsockname()[1]}")
                with patch.object(watch._sockets, "accepted_at", scan_during_a_flood):
                    watch._look(lambda: ProcessUsage(used_mib << 20, range(served.fileno() + 1)))
                assert reservation.is_over
        assert sys.getswitchinterval() == usual_seconds

    asyncio.run(scene())


@pytest.mark.parametrize("reason", ["closing", "over_limit", "rounds_without_room", "memory"])
def test_many_connections_are_scanned_seldom_until_one_may_have_to_go(reason):
    async def scene():
        watch, pool = MemoryWatch(2 << 30), MemoryPool(256 << 20)
        watch._pools[1], account = pool, pool.open("host:0").account

        def scans_in_ten_rounds(used_mib):
            with patch.object(watch, "_sockets") as sockets:
                sockets.accepted_at.return_value = [Accepted(one, 1, f"host:{one}", 0) for one in range(1000)]
                for _ in range(10):
                    watch._round_due = 0
                    watch._look(using(used_mib))
                return sockets.accepted_at.call_count

        assert scans_in_ten_rounds(100) == 2
        if reason != "memory":
            setattr(account, reason, True)
        assert scans_in_ten_rounds(1000 if reason == "memory" else 100) == 10

    asyncio.run(scene())


@pytest.mark.skipif(sys.platform != "linux", reason="as Linux has it")
@pytest.mark.parametrize(("seconds", "searches"), [([0.001, 0.5, 0.001, 0.001], 4), ([0.5] * 4, 2)])
def test_searches_for_closed_connections_are_limited_by_their_cost_but_not_by_one_pause(seconds, searches):
    async def scene():
        watch, durations = MemoryWatch(2 << 30), iter(seconds)
        watch._clock = clock = ManualClock(100.0)
        with patch.object(Sockets, "accepted_at", side_effect=lambda *_: clock.advance(next(durations)) or []) as scan:
            for _ in seconds:
                watch._find_closed(MemoryPool(LIMIT))
        return scan.call_count

    assert asyncio.run(scene()) == searches


def test_the_watch_goes_on_after_a_look_that_failed(caplog: pytest.LogCaptureFixture) -> None:
    async def scene() -> None:
        watch, recovered = MemoryWatch(2 << 30), threading.Event()
        with (
            patch.object(watch, "_look", side_effect=chain([MemoryError], repeat(None))),
            patch.object(watch, "_recover", lambda _: recovered.set()),
        ):
            watch.start(1, MemoryPool(LIMIT))
            went_on = await asyncio.to_thread(recovered.wait, 30)
            watch.stop()
        assert went_on

    asyncio.run(scene())
    assert "the memory check failed" in caplog.text


def test_framing_does_not_add_up_and_hides_no_unfinished_message() -> None:
    account, received_bytes = MemoryAccount(), 0
    for size_bytes, framing_bytes in [(50, 150), (1 << 20, 2000)] * 1000:
        account.on_read(size_bytes)
        received_bytes += size_bytes + framing_bytes
    assert account.unread_bytes(received_bytes) == 0
    assert account.unread_bytes(received_bytes + 1000) == 1000


def test_connections_leave_files_to_the_database() -> None:
    program = (
        "from resource import *; from quorumlog.node.net.open_files import connections_that_fit\n"
        "setrlimit(RLIMIT_NOFILE, (256, 1000)); print(connections_that_fit(4096), getrlimit(RLIMIT_NOFILE)[0])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "100 1000\n"
    assert "raise `ulimit -n` to 8992, or lower connections_max" in done.stderr
