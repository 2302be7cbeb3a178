"""What systemd is told, over a real socket. `make deploy-check` hears a whole node."""

import asyncio
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumlog.node.runtime.systemd import Notifier


@pytest.fixture
def systemd() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as listening:
        yield listening


async def heard(systemd: socket.socket) -> list[str]:
    return (await asyncio.get_running_loop().sock_recv(systemd, 4096)).decode().splitlines()


def test_the_watchdog_is_armed_after_the_start_and_fed_whether_the_node_is_ready_or_not(systemd: socket.socket) -> None:
    systemd.bind("")  # an abstract name of the kernel's choice
    notifier = Notifier({"NOTIFY_SOCKET": f"@{systemd.getsockname()[1:].decode()}", "WATCHDOG_USEC": "2000"})
    reasons = iter(["it waits\nSTOPPING=1"])

    async def run() -> None:
        notifier.starting()
        assert await heard(systemd) == ["STATUS=opening the data folder (slow if the database must be salvaged)"]
        with notifier.running(lambda: next(reasons, None)):
            assert await heard(systemd) == ["READY=1", "WATCHDOG=1", "STATUS=not ready: it waits STOPPING=1"]
            assert await heard(systemd) == ["WATCHDOG=1", "STATUS=ready"]

    asyncio.run(run())


def test_a_socket_that_takes_nothing_is_named_once_and_told_of_the_start_later(
    systemd: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)  # the path of a socket is short
    notifier = Notifier({"NOTIFY_SOCKET": "notify", "WATCHDOG_USEC": "2000"})

    async def run() -> None:
        tried = asyncio.Event()
        notifier.starting()
        with notifier.running(tried.set):
            await tried.wait()
            systemd.bind("notify")
            assert "READY=1" in await heard(systemd)

    asyncio.run(run())
    assert caplog.messages == [
        (
            "cannot reach systemd at NOTIFY_SOCKET=notify: [Errno 2] No such file or directory; "
            "allow AF_UNIX in the unit, or unset the variable"
        )
    ]


@pytest.mark.parametrize(
    ("period_us", "own", "seconds"),
    [("500000", True, 0.25), ("500000", False, 1), ("60000000", True, 1), ("0", True, 1), ("soon", True, 1)],
)
def test_its_own_watchdog_is_fed_at_least_twice_in_a_period(period_us: str, own: bool, seconds: float) -> None:
    pid = os.getpid() if own else os.getppid()
    assert Notifier({"WATCHDOG_USEC": period_us, "WATCHDOG_PID": str(pid)}).pause_seconds == seconds
