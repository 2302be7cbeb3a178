"""Reserves ports for local nodes and puts a fault proxy in front of them, for `LocalCluster` and for chaos runs."""

import contextlib
import random
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from typing import NamedTuple

from quorumlog.testing.diallers import Diallers
from quorumlog.testing.proxy import Proxy

_PORTS_PER_NODE = 5


class Place(NamedTuple):
    """The addresses of one node.

    The node listens on each `*_address`. Others connect to `*_advertised` and `*_for_clients`, which lead through the
    proxy if there is one.
    """

    client_address: str
    peer_address: str
    client_advertised: str
    peer_advertised: str
    kafka_address: str
    kafka_advertised: str
    amqp_address: str
    amqp_for_clients: str
    within: tuple[str, ...] = ()
    """The words to put before the node's command, to run it in a network namespace."""
    mqtt_address: str = ""
    mqtt_for_clients: str = ""

    @property
    def settings(self) -> dict[str, str]:
        """The addresses that belong in its node.toml."""
        return {name: one for name, one in self._asdict().items() if one and name.endswith(("_address", "_advertised"))}


@contextlib.asynccontextmanager
async def proxied(
    count: int, running: Callable[[], Mapping[int, int]], rng: random.Random
) -> AsyncIterator[tuple[Proxy, list[Place]]]:
    """Reserve loopback ports for `count` nodes, with a proxy in front of each port. Yields the proxy and the addresses.

    Nodes are numbered from 1. `running` returns a mapping from the process id of each running node to its number.
    """
    diallers = Diallers()  # finds the process that has opened a connection

    def node_of_connection(own_port: int, remote_port: int) -> int | None:
        """The number of the node that has opened a connection, or None for a client."""
        numbers = running()
        pid = diallers.find(own_port, remote_port, numbers)
        return None if pid is None else numbers[pid]

    # The generator is unseeded, because which ports are free does not depend on the run's seed.
    first, claims = _claim_ports(_PORTS_PER_NODE * count, random.Random())
    async with claims, Proxy(node_of_connection, rng) as proxy:
        places = []
        for number in range(1, count + 1):
            client = first + number - 1
            kafka = client + count
            peer = client + 2 * count
            amqp = client + 3 * count
            mqtt = client + 4 * count
            # `listen` returns the port of the proxy that leads to the node's port.
            for_grpc = await proxy.listen(number, ("127.0.0.1", client), for_clients=True)
            for_kafka = await proxy.listen(number, ("127.0.0.1", kafka), for_clients=True)
            for_amqp = await proxy.listen(number, ("127.0.0.1", amqp), for_clients=True)
            for_mqtt = await proxy.listen(number, ("127.0.0.1", mqtt), for_clients=True)
            for_peers = await proxy.listen(number, ("127.0.0.1", peer))
            places.append(
                Place(
                    client_address=f"127.0.0.1:{client}",
                    peer_address=f"127.0.0.1:{peer}",
                    client_advertised=f"127.0.0.1:{for_grpc}",
                    peer_advertised=f"127.0.0.1:{for_peers}",
                    kafka_address=f"127.0.0.1:{kafka}",
                    kafka_advertised=f"127.0.0.1:{for_kafka}",
                    amqp_address=f"127.0.0.1:{amqp}",
                    amqp_for_clients=f"127.0.0.1:{for_amqp}",
                    mqtt_address=f"127.0.0.1:{mqtt}",
                    mqtt_for_clients=f"127.0.0.1:{for_mqtt}",
                )
            )
        yield proxy, places


def _claim_ports(count: int, rng: random.Random) -> tuple[int, contextlib.AsyncExitStack]:
    """Reserve `count` consecutive ports. Returns the first port, and a stack that releases them all.

    As in `quorumlog dev`, a UDP socket marks the TCP port of the same number as taken, and leaves it free for the node.
    The ports are below the ephemeral range, so a killed node's ports are still free when it restarts.
    """
    while True:
        first = rng.randrange(12_000, 32_000)
        with contextlib.suppress(OSError), contextlib.ExitStack() as claims:
            for port in range(first, first + count):
                claims.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            held = contextlib.AsyncExitStack()
            held.enter_context(claims.pop_all())
            return first, held
