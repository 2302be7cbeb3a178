"""Reloads TLS certificates while the node runs, once the new files pass validation."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

from quorumlog.common.files import is_missing
from quorumlog.common.findings import finding
from quorumlog.common.tls import AUTHORITIES_NAME, CERTIFICATE_NAME
from quorumlog.node.clock import Clock, wall_time
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import CertificateUnusable
from quorumlog.node.net.transport import Transport
from quorumlog.node.runtime.client_certificates import ClientCertificateWatch
from quorumlog.node.tls.checking import Checked, common_name, names_host, read_checked
from quorumlog.node.tls.client_ports import read_client_ports
from quorumlog.node.tls.device_ca import read_device_ca
from quorumlog.node.tls.expiry import TimesLeft, authority_findings, client_ends, client_findings, is_renewal_due
from quorumlog.node.tls.in_use import WARNING_TIME
from quorumlog.node.tls.trust import authority_ends, peer_trust
from quorumlog.proto import client_pb2 as pb

log = logging.getLogger(__name__)

LOOK_SECONDS: Final = 1.0


class _Folder:
    """The latest usable files of one folder. `purpose` and `source` are for messages."""

    def __init__(
        self, path: Path, read: Callable[[datetime, Checked | None], Checked], now: datetime, purpose: str, source: str
    ) -> None:
        self.path = path
        self.in_use = read(now, None)
        self.renew = f"put a new certificate into {path} {source}; no restart is needed"
        self._read = read
        self._purpose = purpose
        self._refused: str | None = None

    async def look(self, node: str, now: datetime, *, asked: bool) -> None:
        try:
            found = await asyncio.to_thread(self._read, now, self.in_use)
        except CertificateUnusable as error:
            if asked or self._refused is None:
                log.warning("%s keeps its current certificate%s: %s", node, self._purpose, error)
            self._refused = str(error)
            return
        self._refused = None
        if found != self.in_use:
            self.in_use = found
            log.info("%s reloaded its TLS files%s, valid until %s", node, self._purpose, found.ends)

    def findings(self, node_id: int, now: datetime) -> Iterator[pb.Finding]:
        ends = self.in_use.ends
        certificate = f"its certificate{self._purpose}"
        if ends <= now:
            message = f"{certificate} expired on {ends:%F %R} UTC: new connections that use it fail"
            yield finding(pb.PROBLEM, "CERTIFICATE_EXPIRED", node_id, message, self.renew)
        elif ends - now < WARNING_TIME:
            severity = pb.WARNING if is_renewal_due(self.in_use.begins, ends, now) else pb.INFO
            message = f"{certificate} expires on {ends:%F %R} UTC"
            yield finding(severity, "CERTIFICATE_EXPIRING", node_id, message, self.renew)
        if self._refused is not None:
            message = "its TLS files on disk are invalid: it still uses the previous ones, and a restart would fail"
            yield finding(pb.WARNING, "TLS_FILES_INVALID", node_id, message, self._refused)


class _DeviceCaFile:
    """The latest usable content of `mqtt_client_ca`. `others` are the CAs of the node's folders, in PEM."""

    def __init__(self, path: Path, others: bytes) -> None:
        self.in_use = read_device_ca(path, others)
        self._refused: str | None = None
        """Why the file on disk is not usable."""
        self._path = path

    async def look(self, node: str, others: bytes, *, asked: bool) -> None:
        try:
            found = await asyncio.to_thread(read_device_ca, self._path, others)
        except CertificateUnusable as error:
            if asked or self._refused is None:
                log.warning("%s keeps its current mqtt_client_ca: %s", node, error)
            self._refused = str(error)
            return
        self._refused = None
        if found != self.in_use:
            self.in_use = found
            log.info("%s reloaded mqtt_client_ca", node)

    def findings(self, node_id: int, now: datetime) -> Iterator[pb.Finding]:
        fix = f"replace it in {self._path} (mqtt_client_ca) with its owner's new certificate, or take it out"
        yield from authority_findings(authority_ends(self.in_use.pem), now, fix)
        if self._refused is not None:
            message = "its mqtt_client_ca is invalid: it still uses the previous one, and a restart would fail"
            yield finding(pb.WARNING, "TLS_FILES_INVALID", node_id, message, self._refused)


def _needs_client_authorities(config: NodeConfig, folder: Path) -> bool:
    """Whether the ca.crt of `tls_client_ports` is read. With `mqtt_client_ca`, the MQTT port can do without."""
    if config.tls_client_certificates or config.mqtt_certificates == "none":
        return config.tls_client_certificates
    return config.mqtt_client_ca is None or not is_missing(folder / AUTHORITIES_NAME)


class TlsReloader:
    """Keeps a transport at the latest usable files. Open connections are left alone: breaking them costs elections.

    Raises:
        CertificateUnusable: the first files are not usable.
    """

    def __init__(self, config: NodeConfig, clock: Clock) -> None:
        assert config.tls is not None
        self._clock = clock
        self._node_id = config.node_id
        self._hosts = config.advertised_hosts
        client_host = None if config.tls_client_ports else next(iter(self._hosts.values()))
        read = partial(read_checked, config.tls, config.node_id, client_host)
        self._folders = [
            _Folder(config.tls, read, wall_time(clock), "", "(see `quorumlog setup create` or `quorumlog cert`)")
        ]
        """Peers get the certificate of the first, and clients that of the last."""
        if (path := config.tls_client_ports) is not None:
            read = partial(read_client_ports, path, _needs_client_authorities(config, path))
            self._folders.append(_Folder(path, read, wall_time(clock), " for the client ports", "from its CA"))
        self._device_ca = None
        if config.mqtt_client_ca is not None:
            self._device_ca = _DeviceCaFile(config.mqtt_client_ca, self._folders_authorities())
        self._asked = asyncio.Event()
        self.clients = ClientCertificateWatch(clock)
        self.transport = Transport(None)
        self.transport.on_client_certificate = self.clients.on_accepted
        self._update_transport()

    async def watch(self) -> None:
        """Check the files periodically, until cancelled."""
        for found in self.findings():
            log.warning("%s: %s; %s", found.subject, found.message, found.fix)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_SECONDS):
                    await self._asked.wait()
            await self.look()

    def reload(self) -> None:
        """Have `watch` check the files now, and say again why it refuses them, if it does."""
        self._asked.set()

    async def look(self) -> None:
        """Load the files if they are new and usable. A half-replaced set is left for a later check."""
        asked = self._asked.is_set()
        self._asked.clear()
        for folder in self._folders:
            await folder.look(f"node {self._node_id}", wall_time(self._clock), asked=asked)
            self._update_transport()
        if self._device_ca is not None:
            await self._device_ca.look(f"node {self._node_id}", self._folders_authorities(), asked=asked)
            self._update_transport()

    def _folders_authorities(self) -> bytes:
        return b"\n".join(folder.in_use.files.authorities for folder in self._folders)

    def _update_transport(self) -> None:
        if self._device_ca is not None:
            self.transport.device_authorities = self._device_ca.in_use.authorities
        self.transport.files = self._folders[0].in_use.files
        if len(self._folders) > 1:
            self.transport.client_port_files = self._folders[-1].in_use.files

    def peer_trust(self) -> pb.PeerTrust:
        return peer_trust(self._folders[0].in_use.files)

    def time_left(self) -> timedelta:
        """The time until the first certificate in use, or one in its chain, expires; negative afterwards."""
        return min(folder.in_use.ends for folder in self._folders) - wall_time(self._clock)

    def times_left(self) -> TimesLeft:
        """The time until each certificate in use expires."""
        now = wall_time(self._clock)
        of_devices = {} if self._device_ca is None else authority_ends(self._device_ca.in_use.pem)
        authorities = {name: ends - now for name, ends in (of_devices | self._authority_ends(now)).items()}
        # A client may have certificates of several CAs. The one that ends first is written last.
        latest_first = sorted(client_ends(self.clients.record), key=lambda one: one.ends, reverse=True)
        clients = {(one.protocol, one.name): one.ends - now for one in latest_first}
        return TimesLeft(self.time_left(), authorities, clients, self.clients.record.name_count)

    def _authority_ends(self, now: datetime) -> dict[str, datetime]:
        """When the CAs end, by name. One that has expired counts only if this node's certificate depends on it."""
        bundles = (folder.in_use.files.authorities for folder in self._folders)
        trusted = (item for bundle in bundles if bundle for item in authority_ends(bundle).items())
        own = {common_name(one.subject): one.not_valid_after_utc for one in self._folders[0].in_use.authorities}
        return {name: ends for name, ends in trusted if ends > now} | own

    def findings(self) -> Iterator[pb.Finding]:
        """What an operator has to do about certificates."""
        now = wall_time(self._clock)
        for folder in self._folders:
            yield from folder.findings(self._node_id, now)
        if self._device_ca is not None:
            yield from self._device_ca.findings(self._node_id, now)
        yield from authority_findings(self._authority_ends(now), now)
        yield from client_findings(self.clients.record, now)
        served = self._folders[-1]
        for setting, host in self._hosts.items():
            # Only a warning: a proxy may show its own certificate there.
            if not names_host(served.in_use.certificate, host):
                message = (
                    f"the certificate {served.path / CERTIFICATE_NAME} does not name {host}, the host of {setting}: "
                    "clients that check the name cannot connect"
                )
                fix = f"add {host} to its names: {served.renew}"
                yield finding(pb.WARNING, "CERTIFICATE_LACKS_HOST", self._node_id, message, fix)
