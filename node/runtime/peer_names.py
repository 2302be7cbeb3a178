"""Keeps the addresses of the nodes' names fresh and saved, and tells `doctor` of slow or failing look-ups."""

import asyncio
import json
import logging
import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import fields
from typing import TYPE_CHECKING, Final

from quorumlog.common.addresses import host_of
from quorumlog.common.findings import finding
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import NodeError
from quorumlog.node.net.resolver import SLOW_SECONDS, Resolver, is_ip
from quorumlog.node.storage.datadir.files import DataFolder, FileSystem
from quorumlog.proto import client_pb2 as pb

if TYPE_CHECKING:  # `config check` needs no broker
    from quorumlog.node.broker.broker import Broker
    from quorumlog.node.peer.links import PeerLinks

log = logging.getLogger(__name__)

FILE_NAME: Final = "peer-addresses.json"
REFRESH_SECONDS: Final = 10.0


def load_addresses(files: FileSystem, resolver: Resolver) -> None:
    """They let a node that restarts find its peers without a name server."""
    try:
        for host, ips in json.loads(files.read(FILE_NAME) or b"{}").items():
            if usable := [ip for ip in ips if isinstance(ip, str) and is_ip(ip)]:
                resolver.addresses.setdefault(host, usable)
    except (NodeError, ValueError, TypeError, AttributeError) as error:
        log.warning("ignoring the saved addresses in %s: %s", FILE_NAME, error)


async def resolve_own_names(config: NodeConfig, resolver: Resolver) -> None:
    """Waits for slow answers, because the machine may have moved. Only a name that fails gets its saved addresses."""
    hosts = {host_of(getattr(config, one.name)) for one in fields(config) if one.name.endswith("_address")}
    resolver.own = {host for host in hosts if host and not is_ip(host)}
    await asyncio.gather(*map(resolver.refresh, resolver.own))
    if failed := resolver.own - resolver.addresses.keys():
        load_addresses(DataFolder(config.data), resolver)
        for host in failed & resolver.addresses.keys():
            log.warning("%s cannot be resolved: listening on its last addresses, %s", host, resolver.addresses[host])


async def follow_names(files: FileSystem, broker: Broker, links: PeerLinks) -> None:
    """Runs until cancelled. Looks up the names of connected peers too, so that a fault shows before it matters."""
    resolver = links.transport.resolver
    clock = broker.clock
    saved = {host: ips for host, ips in resolver.addresses.items() if host not in resolver.own}
    while True:
        resolver.changed.clear()
        hosts = {host_of(link.node.peer_address) for link in links.all} | resolver.own
        for host in hosts & resolver.look_ups.keys():
            if clock.now() - resolver.look_ups[host].began >= REFRESH_SECONDS:
                resolver.refresh(host)
        known = {host: sorted(ips) for host, ips in resolver.addresses.items() if host in hosts}
        if known == saved:
            with suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_SECONDS / 4):
                    await resolver.changed.wait()
        else:
            try:
                await asyncio.to_thread(files.replace, FILE_NAME, json.dumps(known).encode())
                saved = known
            except NodeError as error:
                log.warning("cannot save the addresses of peers: %s", error)
                await asyncio.sleep(REFRESH_SECONDS)


def name_findings(broker: Broker, links: PeerLinks) -> Iterator[pb.Finding]:
    """At most one finding of each kind, about this node."""
    messages = {}
    for link in links.all:
        if (state := links.transport.resolver.look_ups.get(host := host_of(link.node.peer_address))) is None:
            continue
        # A stopped container has no name, which is no fault of the name server.
        unknown = isinstance(state.error, socket.gaierror) and state.error.errno == socket.EAI_NONAME
        if state.error is not None and (not unknown or broker.liveness.is_alive(link.node_id)):
            messages["NAME_LOOKUPS_FAIL"] = f"its DNS look-ups fail: {host} cannot be resolved ({state.error})"
        elif (seconds := state.wait_seconds) >= SLOW_SECONDS:
            messages["NAME_LOOKUPS_SLOW"] = f"its DNS look-ups are slow: resolving {host} takes {seconds:.1f} s"
    fix = "check that name and the node's name servers (/etc/resolv.conf); meanwhile it dials the last known addresses"
    for code, message in messages.items():
        yield finding(pb.WARNING, code, broker.node_id, message, fix)
