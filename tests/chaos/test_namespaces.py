"""Nodes in network namespaces: what is cut is dropped by the kernel, one way, and nothing is left over afterwards."""

import subprocess
import sys
from pathlib import Path

import pytest

from quorumlog.chaos.faults import namespaces
from quorumlog.chaos.faults.namespaces import Namespaces
from quorumlog.chaos.run import schedule
from quorumlog.chaos.run.runner import Orders, Run
from quorumlog.errors import InvalidRequest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PORT = 7070
ECHO = (
    "import socket; s = socket.create_server(('', 7070)); print('up', flush=True)\nwhile True: s.accept()[0].send(b'.')"
)
HEAR = "import socket, sys; print(socket.create_connection((sys.argv[1], 7070), float(sys.argv[2])).recv(1))"


def made() -> None:
    """Skip where this machine makes no namespaces."""
    reason = namespaces.missing()
    if reason is None and subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode:
        reason = "this machine lets nobody make network namespaces"
    if reason is not None:
        pytest.skip(reason)


def hears(network: Namespaces, source: int, target: int, seconds: float) -> bool:
    """Whether a program where `source` is gets an answer from where `target` is."""
    command = [*network.within(source), sys.executable, "-c", HEAR, network.address(target, PORT).split(":")[0]]
    return subprocess.run([*command, str(seconds)], capture_output=True, check=False).returncode == 0


def test_a_way_that_is_held_drops_packets_until_its_last_hold_is_released() -> None:
    made()
    with Namespaces(2) as network:
        server = subprocess.Popen([*network.within(2), sys.executable, "-c", ECHO], stdout=subprocess.PIPE)
        try:
            assert server.stdout is not None
            assert server.stdout.readline() == b"up\n"
            way, back = network.way(1, 2), network.way(2, 1)
            assert hears(network, 1, 2, 10.0)
            way.hold()
            assert not hears(network, 1, 2, 0.3)
            way.hold()
            way.release()
            assert way.chunks_waiting > 0  # dropped, and held still
            assert not hears(network, 1, 2, 0.3)
            assert not back.held
            way.release()
            assert way.chunks_held > 0
            assert hears(network, 1, 2, 10.0)
        finally:
            server.kill()
            server.communicate()


def test_two_runs_have_networks_of_their_own_and_leave_nothing_behind() -> None:
    made()
    with Namespaces(1) as one, Namespaces(1) as two:
        assert one.address(1, PORT) != two.address(1, PORT)
        names = {one.within(1)[-1], two.within(1)[-1]}
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
    assert len(names) == 2
    assert not names & set(listed.split())


def test_without_root_the_run_is_refused_and_told_what_needs_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    with pytest.raises(InvalidRequest, match=r"needs root \(.*--network proxy"), Namespaces(1):
        raise AssertionError("it was made")


def test_what_only_a_proxy_can_do_is_refused_by_name(tmp_path: Path) -> None:
    assert not {"lost_replies", "client_delay", "delay", "rate", "stall", "reset"} & set(
        schedule.faults_in("namespaces")
    )
    with pytest.raises(schedule.ScheduleInvalid, match="there is no delay in namespaces"):
        Run(Orders(tmp_path, 3, 60.0, 1, ("delay",), ("log",), network="namespaces"), print)
