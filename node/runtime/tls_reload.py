"""Reloads TLS certificates while the node runs, once the new files pass validation."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from quorumlog.node.clock import Clock, wall_time
from quorumlog.node.config.settings import NodeConfig, split_address
from quorumlog.node.errors import CertificateUnusable
from quorumlog.node.net.transport import Transport
from quorumlog.node.tls.checking import Checked, read_checked
from quorumlog.proto import client_pb2

log = logging.getLogger(__name__)

LOOK_SECONDS: Final = 1.0
WARNING_TIME_MAX: Final = timedelta(days=30)
WARNING_SHARE: Final = 0.25
"""Of a certificate's lifetime, at its end. Those who renew by themselves do so with a third left."""


def checked_tls(config: NodeConfig, clock: Clock, known: Checked | None = None) -> Checked:
    """The files that the folder `tls` has now; `known` as in `read_checked`. Raises CertificateUnusable."""
    assert config.tls is not None
    client_host, _ = split_address(config.client_advertised or config.client_address, "client_address")
    return read_checked(config.tls, config.node_id, client_host, wall_time(clock), known)


class TlsReloader:
    """Keeps a transport at the latest files that were sound. Connections that stand are left alone: to break them
    would cost elections. Raises CertificateUnusable where the first ones are not."""

    def __init__(self, config: NodeConfig, clock: Clock) -> None:
        self._config = config
        self._clock = clock
        self._in_use = checked_tls(config, clock)
        self._refused: str | None = None
        self.transport = Transport(self._in_use.files)

    async def watch(self) -> None:
        """Look until cancelled."""
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            await self.look()

    async def look(self) -> None:
        """Take the files if they are new and sound. Half of them may be new: then they are taken at a later look."""
        try:
            found = await asyncio.to_thread(checked_tls, self._config, self._clock, self._in_use)
        except CertificateUnusable as error:
            if self._refused is None:
                log.warning("node %d keeps its current certificate: %s", self._config.node_id, error)
            self._refused = str(error)
            return
        self._refused = None
        if found != self._in_use:
            self._in_use, self.transport.files = found, found.files
            log.info("node %d reloaded its TLS files, valid until %s", self._config.node_id, found.ends)

    def time_left(self) -> timedelta:
        """Until the certificate in use ends, or one that vouches for it; negative afterwards."""
        return self._in_use.ends - wall_time(self._clock)

    def findings(self) -> Iterator[client_pb2.Finding]:
        """What an operator has to do about certificates."""
        subject, ends = f"node {self._config.node_id}", self._in_use.ends
        renew = f"put a new certificate into {self._config.tls} (see `quorumlog cert`); no restart is needed"
        left = self.time_left()
        if left <= timedelta(0):
            message = f"its certificate expired on {ends:%F %R} UTC: new connections to and from it fail"
            yield client_pb2.Finding(severity=client_pb2.PROBLEM, subject=subject, message=message, fix=renew)
        elif left < min(WARNING_TIME_MAX, (ends - self._in_use.begins) * WARNING_SHARE):
            message = f"its certificate expires on {ends:%F %R} UTC"
            yield client_pb2.Finding(severity=client_pb2.WARNING, subject=subject, message=message, fix=renew)
        if self._refused is not None:
            message = "its TLS files on disk are invalid: it still uses the previous ones, and a restart would fail"
            yield client_pb2.Finding(severity=client_pb2.WARNING, subject=subject, message=message, fix=self._refused)
