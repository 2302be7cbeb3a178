"""The addresses of local nodes that are reached through the proxy, for `LocalCluster` and for chaos runs."""

import contextlib
import random
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from typing import NamedTuple

from quorumlog.testing.diallers import Diallers
from quorumlog.testing.proxy import Proxy


class Place(NamedTuple):
    """Where a node is: its addresses, what it tells clients and peers, and the command that runs it there."""

    client_address: str
    peer_address: str
    client_advertised: str
    peer_advertised: str
    kafka_address: str
    kafka_advertised: str
    amqp_address: str
    amqp_for_clients: str
    within: tuple[str, ...] = ()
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
    """Reserve loopback ports for `count` nodes, with a proxy before each. `running` gives the nodes' numbers by pid."""
    diallers = Diallers()

    def who(own_port: int, remote_port: int) -> int | None:
        numbers = running()
        pid = diallers.find(own_port, remote_port, numbers)
        return None if pid is None else numbers[pid]

    first, claims = _claim_ports(5 * count, random.Random())  # unseeded: free ports do not depend on the seed
    async with claims, Proxy(who, rng) as proxy:
        places = []
        for number in range(1, count + 1):
            client = first + number - 1
            peer = client + 2 * count
            for_clients = await proxy.listen(number, ("127.0.0.1", client), for_clients=True)
            for_kafka = await proxy.listen(number, ("127.0.0.1", client + count), for_clients=True)
            for_amqp = await proxy.listen(number, ("127.0.0.1", peer + count), for_clients=True)
            for_mqtt = await proxy.listen(number, ("127.0.0.1", peer + 2 * count), for_clients=True)
            for_peers = await proxy.listen(number, ("127.0.0.1", peer))
            places.append(
                Place(
                    client_address=f"127.0.0.1:{client}",
                    peer_address=f"127.0.0.1:{peer}",
                    client_advertised=f"127.0.0.1:{for_clients}",
                    peer_advertised=f"127.0.0.1:{for_peers}",
                    kafka_address=f"127.0.0.1:{client + count}",
                    kafka_advertised=f"127.0.0.1:{for_kafka}",
                    amqp_address=f"127.0.0.1:{peer + count}",
                    amqp_for_clients=f"127.0.0.1:{for_amqp}",
                    mqtt_address=f"127.0.0.1:{peer + 2 * count}",
                    mqtt_for_clients=f"127.0.0.1:{for_mqtt}",
                )
            )
        yield proxy, places


def _claim_ports(count: int, rng: random.Random) -> tuple[int, contextlib.AsyncExitStack]:
    """Reserve `count` consecutive ports with UDP sockets, as `quorumlog dev` does. Returns the first, and the sockets.

    They are below the ephemeral range, so a killed node's ports are still free when it restarts.
    """
    while True:
        first = rng.randrange(12_000, 32_000)
        with contextlib.suppress(OSError), contextlib.ExitStack() as claims:
            for port in range(first, first + count):
                claims.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
            (held := contextlib.AsyncExitStack()).enter_context(claims.pop_all())
            return first, held
