"""`quorumlog dev`: a local cluster, every node a process of its own, kept in the foreground."""

import asyncio
import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

from quorumlog.common.text import read_text
from quorumlog.node.clock import Clock, SystemClock
from quorumlog.node.config.addresses import split_address
from quorumlog.node.config.explain import as_toml
from quorumlog.node.config.fields import FIELDS, USUAL_MEMORY_BYTES
from quorumlog.node.config.listeners import SCHEMA_REGISTRY, WEB_LISTENERS, Listener
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.config.sources import load_config
from quorumlog.node.console.options import how_to_install, is_installed
from quorumlog.node.dev.bridges import ROCKETMQ_PORT, DevBridges
from quorumlog.node.dev.ports import DEV_TCP_LISTENERS, PortClaims, configured_addresses, with_ports
from quorumlog.node.errors import NodeError
from quorumlog.node.runtime.file_modes import private_files
from quorumlog.node.runtime.pidfile import serving_pid

if TYPE_CHECKING:
    from quorumlog.proto.client_pb2 import StatusResponse

NODES: Final = 3
CLIENT_PORT: Final = 7070
PEER_PORT_DISTANCE: Final = 100
READY_SECONDS: Final = 60.0
POLL_SECONDS: Final = 0.05
STOP_SECONDS: Final = 20.0
MIGRATION_FLAGS: Final = ("--migrate", "--newest-level")
"""All nodes of a kept folder are stopped together, so an older release's folder is migrated without asking."""


class DevFailed(NodeError):
    """The local cluster does not come up."""


class _DevNode:
    """One node of the local cluster."""

    def __init__(self, node_id: int, folder: Path, client_port: int, peer_port: int) -> None:
        self.node_id = node_id
        self.folder = folder
        self.config = folder / "node.toml"
        self.prepared = folder / "node.toml.new"
        self.log = folder / "node.log"
        self.client_address = f"127.0.0.1:{client_port}"
        self.peer_address = f"127.0.0.1:{peer_port}"
        self.new_ports: dict[Listener, int] = {}
        """To be written into node.toml, by listener."""
        self.new_archive: str | None = None
        """Likewise."""
        self.process: subprocess.Popen[bytes] | None = None

    def address_of(self, listener: Listener) -> str:
        """The listener's address in this node's node.toml."""
        return str(getattr(load_config(self.config, {}), listener.address_setting))

    def prepare_config(self) -> None:
        """Write the new node.toml under a temporary name. Raises DevFailed."""
        try:
            self._prepare_config()
        except OSError as error:
            raise DevFailed(
                f"the folder {self.folder} cannot be used: {error.strerror}; make it writable for this user, or choose "
                "another one with --data"
            ) from error

    def _prepare_config(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        if self.config.exists():
            text = read_text(self.config)
        else:
            # A host of its own, or placement would see one machine and could not spread replicas.
            text = (
                f"node_id = {self.node_id}\n"
                f'data = "."\n'
                f'client_address = "{self.client_address}"\n'
                f'peer_address = "{self.peer_address}"\n'
                f'host = "dev-{self.node_id}"\n'
                f"memory_bytes = {USUAL_MEMORY_BYTES}\n"  # or each would count on half of this machine
                "environment = false\n"  # its variables are meant for another node, and may name that one's folder
            )
        if self.new_archive is not None:
            text = f"archive = {as_toml(self.new_archive)}\n" + re.sub(r"(?m)^[ \t]*archive[ \t]*=.*\n?", "", text)
        with self.prepared.open("w", encoding="utf-8") as file:
            file.write(with_ports(text, self.new_ports))
            file.flush()
            # A rename that reached the disk before the bytes would leave an empty node.toml after a power cut.
            os.fsync(file.fileno())

    def adopt_config(self) -> None:
        """Rename the prepared file to node.toml."""
        self.prepared.rename(self.config)

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "quorumlog.node", "--config", str(self.config), *MIGRATION_FLAGS],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Ctrl-C reaches the whole foreground group; the nodes are stopped by this program, in order.
                process_group=0,
            )

    def exit_status(self) -> str | None:
        """How the process ended; None while it runs, or if that was already reported."""
        if self.process is None or self.process.poll() is None:
            return None
        code = self.process.returncode
        self.process = None
        return f"signal {-code}" if code < 0 else f"exit code {code}"

    def is_run_by(self, pid: int) -> bool:
        """Whether the process still runs the node; one that was started by hand is recognized by its lock on the
        folder.
        """
        if self.process is not None and self.process.pid == pid:
            return self.process.poll() is None
        return serving_pid(self.folder) == pid

    def last_words(self) -> str:
        lines = self.log.read_text(errors="replace").strip().splitlines()
        return lines[-1] if lines else "it wrote nothing"


class DevCluster:
    """Starts nodes, bootstraps a cluster from them the first time, and watches over them until it is interrupted.

    `say` takes the lines that programs may read, `advise` what is for people alone.
    """

    def __init__(
        self,
        nodes: int | None,
        port: int | None,
        data: Path | None,
        say: Callable[[str], None],
        advise: Callable[[str], None],
        first_ports: Mapping[Listener, int | None],
        *,
        rocketmq: bool = False,
        archive: str | None = None,
    ) -> None:
        self._rocketmq = rocketmq
        self._bridges = DevBridges()
        self._say = say
        self._advise = advise
        self._clock: Clock = SystemClock()
        self._temporary = data is None
        self._first_ports = first_ports
        self._usual_ports = port is None
        self._addresses: dict[Listener, list[str]] = {}
        """The addresses of the members' listeners."""
        self._ready = False
        self._data = Path(tempfile.mkdtemp(prefix="quorumlog-dev-")) if data is None else data.resolve()
        self._claims = PortClaims()
        first = CLIENT_PORT if port is None else port
        self._nodes = _kept_nodes(self._data, nodes, port) or [
            _DevNode(number, self._data / f"node-{number}", *ports)
            for number, ports in enumerate(_ports(nodes or NODES, first, self._claims), 1)
        ]
        for node in self._nodes:
            node.new_archive = archive

    def run(self) -> int:
        """Run until SIGINT, SIGTERM or SIGHUP. Raises DevFailed when the cluster does not come up."""
        with self._claims, private_files():
            return asyncio.run(self._run())

    async def _run(self) -> int:
        stopping = asyncio.Event()
        loop = asyncio.get_running_loop()
        for number in _stopping_signals():
            loop.add_signal_handler(number, stopping.set)
        try:
            for node in self._nodes:
                pid = serving_pid(node.folder)
                if pid is not None:
                    raise DevFailed(
                        f"node {node.node_id} in {node.folder} is in use by process {pid}: stop the program that "
                        "started it, or use another --data"
                    )
            _check_ports(self._nodes)
            reserved = {_port_of(one) for node in self._nodes for one in (node.client_address, node.peer_address)}
            self._claims.claim(reserved)  # those from --port or a kept folder are not claimed yet
            for listener in DEV_TCP_LISTENERS:
                reserved.update(self._choose_ports(listener, reserved))
            for listener in WEB_LISTENERS:
                self._choose_web_ports(listener, reserved)
            self._write_configs()
            for node in self._nodes:
                node.start()
                assert node.process is not None
                self._say(f"node {node.node_id} pid {node.process.pid} {node.client_address}")
            if members := await self._until_ready(stopping):
                self._ready = True
                for listener in DEV_TCP_LISTENERS:
                    if addresses := self._addresses.get(listener):
                        self._say(f"{listener.name} {','.join(addresses)}")
                    else:
                        step = f"restart with {listener.dev_flag} {listener.default_port}"
                        self._advise(f"{listener.title} is off: {step}")
                urls = {one: url for one in WEB_LISTENERS if (url := self._url(one, members))}
                for listener, url in urls.items():
                    self._say(f"{'schemas' if listener is SCHEMA_REGISTRY else listener.name} {url}")
                serving = [node for node in self._nodes if node.node_id in members]
                bootstrap = ",".join(node.client_address for node in serving)
                if self._rocketmq:
                    folders = [node.folder for node in serving]
                    bridges = await self._bridges.start(folders, bootstrap, usual_ports=self._usual_ports)
                    self._say(f"rocketmq {','.join(bridges)}")
                self._say(f"ready {bootstrap}")
                self._advise_of_changes(members)
                if self._temporary:
                    self._advise(f"Ctrl-C stops the cluster and deletes its data in {self._data}; --data DIR keeps it")
                else:
                    self._advise(f"Ctrl-C stops the cluster; its data stays in {self._data}")
                self._advise_of_web(urls)
                await self._watch(stopping)
        finally:
            await self._bridges.stop()
            await self._stop()
        return 0

    def _choose_ports(self, listener: Listener, reserved: set[int]) -> list[int]:
        """Unlike the gRPC ports, these may change between runs. Raises DevFailed."""
        asked = self._first_ports[listener]
        saved = {node: node.address_of(listener) for node in self._nodes if node.config.exists()}
        if saved and asked is None:
            # Addresses set by hand stay, and a listener that is off stays off.
            wanted = {node: _port_of(address) for node, address in saved.items() if address.startswith("localhost:")}
        else:
            first = (listener.default_port if asked is None and self._usual_ports else asked) or 0
            wanted = {node: first and first + node.node_id - 1 for node in self._nodes}
        if self._rocketmq and listener is SCHEMA_REGISTRY and asked is None:  # the bridges have the same usual ports
            wanted = {node: 0 if port == ROCKETMQ_PORT + node.node_id - 1 else port for node, port in wanted.items()}
        preferred = list(wanted.values())
        ports = self._claims.choose(preferred, reserved)
        if ports != preferred and all(preferred):
            taken = f"a port for {listener.title} is in use ({', '.join(map(str, preferred))})"
            if asked:
                raise DevFailed(f"{taken}: stop the program that has it, or choose another {listener.dev_flag}")
            self._advise(f"{taken}: using {ports[0]} and up instead")
        for node, port in zip(wanted, ports, strict=True):
            if saved.get(node) != f"localhost:{port}":
                node.new_ports[listener] = port
        return ports

    def _choose_web_ports(self, listener: Listener, reserved: set[int]) -> None:
        """Without its extras a listener is off, also in a folder that had one. Raises DevFailed."""
        if is_installed(listener):
            reserved.update(self._choose_ports(listener, reserved))
        elif self._first_ports[listener] is not None:
            how = how_to_install(listener)
            raise DevFailed(f"{listener.dev_flag} is given, but {listener.title} is not installed: {how}")
        else:
            for node in self._nodes:
                if node.config.exists() and node.address_of(listener).startswith("localhost:"):
                    node.new_ports[listener] = 0

    def _advise_of_web(self, served: Collection[Listener]) -> None:
        for one in WEB_LISTENERS:
            if one not in served:
                step = f"restart with {one.dev_flag} {one.default_port}" if is_installed(one) else how_to_install(one)
                self._advise(f"{one.title} is off: {step}")

    def _url(self, listener: Listener, members: set[int]) -> str:
        """The listener's URL on the first member that has it, or the registry's on all; empty if none has."""
        addresses = (node.address_of(listener) for node in self._nodes if node.node_id in members)
        urls = [f"http://{one.replace('localhost:', '127.0.0.1:')}" for one in addresses if one]
        return ",".join(urls if listener is SCHEMA_REGISTRY else urls[:1])

    def _advise_of_changes(self, members: set[int]) -> None:
        """Report differences between the local nodes and the cluster's members."""
        for node in self._nodes:
            if node.node_id not in members:
                self._advise(
                    f"node {node.node_id} is not a member of the cluster and serves nothing; if it was removed, "
                    f"delete {node.folder} after Ctrl-C; if it is uninitialized: quorumlog cluster add "
                    f"{node.peer_address}"
                )
        for node_id in sorted(members - {node.node_id for node in self._nodes}):
            self._advise(
                f"node {node_id} is a member, but {self._data}/node-{node_id}/node.toml is missing, so it is not "
                "started; to restore it, copy another node's file, set node_id, host and addresses, and restart; to "
                f"remove it: quorumlog cluster drain {node_id}, then remove {node_id}"
            )

    def _write_configs(self) -> None:
        """Write every node.toml that is not there, and none if one of them cannot be written. Raises DevFailed.

        A start that is cut short would otherwise leave some of them, which look like a cluster of fewer nodes.
        """
        # Keep existing files, which the operator may have edited.
        missing = [node for node in self._nodes if node.new_ports or node.new_archive or not node.config.exists()]
        for node in missing:
            node.prepare_config()
        for node in missing:
            node.adopt_config()

    async def _until_ready(self, stopping: asyncio.Event) -> set[int]:
        """Wait until every member here serves and its groups have leaders. Returns the ids of all members; none when
        interrupted. Raises DevFailed.
        """
        # Imported here, when the nodes are on their way: gRPC takes as long to load as they take to start.
        from quorumlog.node.net.probe import NEEDS_LOGIN, found_cluster, serves, statuses
        from quorumlog.proto import client_pb2

        deadline = self._clock.now() + READY_SECONDS
        configs = [load_config(node.config, {}) for node in self._nodes]
        founded = False
        addresses = [node.client_address for node in self._nodes]
        founders = [
            client_pb2.FoundingNode(node_id=one.node_id, address=one.peer_advertised or one.peer_address)
            for one in configs
        ]
        while not stopping.is_set():
            for node in self._nodes:
                status = node.exit_status()
                if status is not None:
                    raise DevFailed(
                        f"node {node.node_id} ended ({status}): {node.last_words()}; choose other ports with --port, "
                        f"or another folder with --data; its log is {node.log}"
                    )
            founded = founded or await found_cluster(addresses[0], founders)
            told = await statuses(addresses) if founded else []
            # They show no status without a login.
            if len(told) == len(addresses) and any(one is NEEDS_LOGIN for one in told):
                for listener in DEV_TCP_LISTENERS:
                    self._addresses[listener] = list(configured_addresses(listener, configs).values())
                return {node.node_id for node in self._nodes}
            serving = {one.node_id: one for one in told if serves(one)}
            # Trust only serving nodes: a removed node may never learn of its removal.
            members = {node.node_id for one in serving.values() for node in one.nodes}
            if members and all(node.node_id in serving for node in self._nodes if node.node_id in members):
                ready = _ready_addresses([one for one in configs if one.node_id in members], serving.values())
                if ready is not None:
                    self._addresses = ready
                    return members
            if self._clock.now() >= deadline:
                problems = (found for one in told for found in one.findings if found.severity == client_pb2.PROBLEM)
                cause = next((f": {found.subject}: {found.message}; {found.fix}" for found in problems), "")
                raise DevFailed(
                    f"the cluster is not ready after {READY_SECONDS:g} s{cause}; see {self._data}/node-*/node.log"
                )
            await asyncio.sleep(POLL_SECONDS)
        return set()

    async def _watch(self, stopping: asyncio.Event) -> None:
        """Say when a node ends. It is never started again from here: whoever killed it wants to see what happens."""
        while not stopping.is_set():
            for node in self._nodes:
                status = node.exit_status()
                if status is not None:
                    self._say(
                        f"node {node.node_id} exited ({status}); start again: quorumlog node --config {node.config}"
                    )
            for log in self._bridges.take_ended():
                self._advise(f"a RocketMQ bridge has exited; see {log}")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS):
                    await stopping.wait()

    async def _stop(self) -> None:
        """Stop the nodes, those that were started again by hand as well."""
        deadline = self._clock.now() + STOP_SECONDS
        pids = {}
        for node in self._nodes:
            pid = node.process.pid if node.process is not None and node.process.poll() is None else None
            if pid is None and self._ready:
                pid = serving_pid(node.folder)
            if pid is not None:
                pids[node.node_id] = pid
                _signal(pid, signal.SIGTERM)
        while pids and self._clock.now() < deadline:
            for node in self._nodes:
                if node.node_id in pids and not node.is_run_by(pids[node.node_id]):
                    del pids[node.node_id]
            await asyncio.sleep(POLL_SECONDS)
        for pid in pids.values():
            _signal(pid, signal.SIGKILL)
        if self._temporary:
            shutil.rmtree(self._data, ignore_errors=True)


def _ready_addresses(
    configs: list[NodeConfig], serving: Collection[StatusResponse]
) -> dict[Listener, list[str]] | None:
    """The addresses of the listeners; None while a node would advertise stale ones."""
    ready = {}
    for listener in DEV_TCP_LISTENERS:
        addresses = configured_addresses(listener, configs)
        if listener.advertised_setting in FIELDS:
            expected = {one.node_id: getattr(one, listener.advertised_setting) for one in configs}
            for node in (node for one in serving for node in one.nodes if node.node_id in addresses):
                address = node.endpoints.get(listener.name, "")
                addresses[node.node_id] = address
                if not address or expected[node.node_id] not in ("", address):
                    return None
        ready[listener] = list(addresses.values())
    return ready


def _port_of(address: str) -> int:
    return split_address(address, "address")[1]


def _stopping_signals() -> list[signal.Signals]:
    """The signals that stop the cluster: SIGINT, SIGTERM, and SIGHUP unless it is ignored, as by nohup."""
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    return numbers


def _check_ports(nodes: list[_DevNode]) -> None:
    """Check that the ports are free, or another cluster there would be mistaken for this one. Raises DevFailed."""
    for node in nodes:
        for address in (node.client_address, node.peer_address):
            host, port = split_address(address, "address")
            with socket.socket() as probe:
                # As gRPC binds: connections of a former process that linger do not matter, a listener does.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind((host, port))
                except OSError as error:
                    raise DevFailed(
                        f"node {node.node_id} cannot listen on {address}: {error.strerror}; stop the program that has "
                        "the port (perhaps another quorumlog dev), or choose other ports with --port"
                    ) from error


def _signal(pid: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def _kept_nodes(data: Path, count: int | None, port: int | None) -> list[_DevNode]:
    """The nodes of a cluster that is there already, with the ports by which they know each other.

    Raises DevFailed when they are not `count`, or have other ports than `port` asks for.
    """
    nodes = []
    for path in sorted(data.glob("node-[1-9]/node.toml")):
        config = load_config(path, {})
        client = split_address(config.client_address, "client_address")[1]
        nodes.append(
            _DevNode(config.node_id, path.parent, client, split_address(config.peer_address, "peer_address")[1])
        )
    if not nodes:
        return []
    if count is not None and count != len(nodes):
        raise DevFailed(
            f"{data} holds {len(nodes)} nodes, --nodes says {count}: leave --nodes out to start those that are there, "
            "or use another --data"
        )
    first_port = split_address(nodes[0].client_address, "client_address")[1] - (nodes[0].node_id - 1)
    if port and port != first_port:
        raise DevFailed(
            f"the nodes in {data} are configured to listen from port {first_port} on, but --port says {port}: leave "
            "--port out, or use another --data"
        )
    return nodes


def _ports(nodes: int, port: int, claims: PortClaims) -> list[tuple[int, int]]:
    """(client port, peer port) of each node."""
    if port:
        return [(port + number, port + PEER_PORT_DISTANCE + number) for number in range(nodes)]
    return list(zip(claims.spare(nodes), claims.spare(nodes), strict=True))
