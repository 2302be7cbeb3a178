"""Waits until a machine's nodes may stop, and until they are ready again. It needs no administrator's login."""

from __future__ import annotations

import http.client
import json
import re
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from quorumlog.node.clock import SystemClock
from quorumlog.node.setup.host.environments import python_of
from quorumlog.node.setup.host.machine import Machine, SetupFailed, pause, run, say
from quorumlog.node.setup.host.nodes import Node

POLL_SECONDS: Final = 0.25
ANSWER_SECONDS: Final = 5.0
TURN_SECONDS: Final = 3.0
"""Machines take turns by the clock, so that two which are upgraded at once do not both find the other ready."""
RESTARTS_MAX: Final = 1
"""A node that finds its data rolled back exits once, and repairs it at the next start."""
_DOCTOR: Final = "run `quorumlog doctor` on your own machine"
"""A host has no administrator's certificate."""
_UNINITIALIZED: Final = "belongs to no cluster"
_UNHEALTHY: Final = re.compile(r"(?m)^quorumlog_raft_(?:underreplicated|repairing)(?:\{.*\})? [1-9]")
# A node's certificate may ask for the members. This works with the client of every release.
_MEMBERS: Final = """
import grpc, json, pathlib, sys
from quorumlog.proto.client_pb2 import MetadataRequest
from quorumlog.proto.client_pb2_grpc import LogStub
options = [("grpc.enable_http_proxy", 0)]
if sys.argv[2]:
    files = (pathlib.Path(sys.argv[2], name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt"))
    options.append(("grpc.ssl_target_name_override", "node.quorumlog.internal"))
    channel = grpc.secure_channel(sys.argv[1], grpc.ssl_channel_credentials(*files), options)
else:
    channel = grpc.insecure_channel(sys.argv[1], options)
answer = LogStub(channel).Metadata(MetadataRequest(no_topics=True), timeout=10)
print(json.dumps({node.node_id: node.address for node in answer.nodes}))
"""


class NodeExited(SetupFailed):
    """A node has ended instead of becoming ready."""


def wait(obstacle: Callable[[], str | None], seconds: float, fix: str) -> None:
    """Poll until there is no obstacle, and say each new one that lasts. Raises SetupFailed after `seconds`."""
    clock = SystemClock()
    said = ""
    began = said_at = clock.now()
    while (found := obstacle()) is not None:
        if clock.now() - began > seconds:
            raise SetupFailed(f"gave up after {seconds:g} s: {found}; {fix}")
        if found != said and clock.now() - said_at > ANSWER_SECONDS:
            say(f"waiting: {found}")
            said = found
            said_at = clock.now()
        pause(POLL_SECONDS)


def turn_of(wall_seconds: float, position: int, count: int) -> int | None:
    """The number of the turn, if the member at `position` may stop now. The last third allows for clock differences."""
    turn, elapsed = divmod(wall_seconds, TURN_SECONDS)
    return int(turn) if turn % count == position and elapsed < TURN_SECONDS * 2 / 3 else None


def wait_until_safe(machine: Machine, release: Path, nodes: Sequence[Node], seconds: float) -> None:
    """Return when all other machines' nodes are ready, and no partition lacks a replica. Stop `nodes` at once then."""
    serving = [node for node in nodes if node.is_member and machine.is_serving(node.unit)]
    if not serving:
        return
    members = _probe_addresses(release, serving[0])
    own = {_split(str(node.setting("http_address")))[1] for node in nodes}
    here = _split(members[0])[0]
    others = [one for one in members if _split(one)[0] != here or _split(one)[1] not in own]
    if not others:
        return
    hosts, clock = sorted({_split(one)[0] for one in members}), SystemClock()
    probed = [_own_address(node) for node in serving]

    def turn() -> int | None:
        return turn_of(clock.wall_ms() / 1000, hosts.index(here), len(hosts))

    def obstacle() -> str | None:
        with ThreadPoolExecutor() as pool:
            if found := next(filter(None, (*pool.map(_not_ready, others), *pool.map(_lacking, probed + others))), None):
                return found
            while (began := turn()) is None:
                pause(POLL_SECONDS / 5)
            found = next(filter(None, pool.map(_not_ready, others)), None)
        return found or (None if turn() == began else "the other nodes answer slowly")

    fix = f"nothing was stopped. To see why, {_DOCTOR}; or pass --force to stop this machine's nodes all the same"
    wait(obstacle, seconds, fix)


def wait_until_ready(machine: Machine, nodes: Sequence[Node], seconds: float) -> None:
    """Return when each node is ready, or waits to become a member. Raises NodeExited or SetupFailed."""
    earlier_restarts = {node.unit: machine.restart_count(node.unit) for node in nodes}

    def obstacle() -> str | None:
        for node in nodes:
            restarts = machine.restart_count(node.unit)
            earlier_restarts[node.unit] = min(earlier_restarts[node.unit], restarts)  # systemd may reset the count
            if restarts - earlier_restarts[node.unit] > RESTARTS_MAX or not machine.is_running(node.unit):
                raise NodeExited(f"{node.name} has exited: see journalctl -u {node.unit}")
        found = (_not_ready(_own_address(node)) for node in nodes if node.setting("http_address"))
        return next((one for one in found if one and _UNINITIALIZED not in one), None)

    wait(obstacle, seconds, f"the nodes keep running. Run this again to wait longer, or {_DOCTOR}")


def is_ready(node: Node) -> bool:
    """Whether the node says that it serves its cluster. A removed one never does."""
    return bool(node.setting("http_address")) and _not_ready(_own_address(node)) is None


def _probe_addresses(release: Path, node: Node) -> list[str]:
    """The `http_address` of each member, this node's first. Members are taken to space their ports as it does."""
    if not node.setting("http_address"):
        raise SetupFailed(f"{node.name} has no http_address to tell when it is ready: set it, or pass --force")
    try:
        local = _dialled(str(node.setting("client_address")))
        members = json.loads(run("", python_of(release), "-I", "-c", _MEMBERS, local, node.path("tls") or ""))
        addresses = [members.pop(str(node.setting("node_id"))), *members.values()]
    except (SetupFailed, KeyError):  # it is starting, or takes no certificates
        own, peers = str(node.setting("peer_advertised") or node.setting("peer_address")), node.setting("peers") or ""
        addresses = [own, *re.findall(r"[^,;\s]+", peers if isinstance(peers, str) else ",".join(peers))]
        if own not in addresses[1:]:
            problem = f"{node.name} does not name the other nodes, and its setting `peers` does not list them all"
            raise SetupFailed(f"{problem}: {_DOCTOR}, and pass --force") from None
    shift = _split(str(node.setting("http_address")))[1] - _split(addresses[0])[1]
    return list(dict.fromkeys(f"{host}:{port + shift}" for host, port in map(_split, addresses)))


def _not_ready(address: str) -> str | None:
    try:
        status, text = _get(address, "/readyz")
    except (OSError, http.client.HTTPException) as error:
        return f"http://{address}/readyz does not answer ({error})"
    return None if status == http.HTTPStatus.OK else text.strip()[:300]


def _lacking(address: str) -> str | None:
    """Readiness does not cover replicas that fell behind after the start."""
    try:
        metrics = _get(address, "/metrics")[1]
    except (OSError, http.client.HTTPException):
        return None
    return f"the node at {address} has under-replicated partitions" if _UNHEALTHY.search(metrics) else None


def _get(address: str, path: str) -> tuple[int, str]:
    host, port = _split(address)
    connection = http.client.HTTPConnection(host.strip("[]"), port, timeout=ANSWER_SECONDS)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")
    finally:
        connection.close()


def _own_address(node: Node) -> str:
    return _dialled(str(node.setting("http_address")))


def _dialled(listening: str) -> str:
    host, port = _split(listening)
    return f"{({'0.0.0.0': '127.0.0.1', '[::]': '[::1]'}).get(host, host)}:{port}"


def _split(address: str) -> tuple[str, int]:
    host, _, port = address.strip().rpartition(":")
    return host, int(port)
