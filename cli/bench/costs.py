"""CPU time, peer messages and event-loop iterations of the timed part of a workload."""

import os
from collections.abc import Sequence
from dataclasses import astuple

from quorumlog import aio
from quorumlog.descriptions import NodeStatus, NodeUsage


class Costs:
    """Adds up what the client and all nodes use inside `async with` blocks, the nodes' background work included."""

    def __init__(self, client: aio.Client) -> None:
        self._client = client
        self._client_seconds = 0.0
        self._before: Sequence[NodeStatus] = ()
        self._used: list[NodeUsage | None] = []

    async def __aenter__(self) -> None:
        self._before = (await self._client.cluster.status()).nodes
        self._client_seconds -= sum(os.times()[:2])

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._client_seconds += sum(os.times()[:2])
        if kind is None:
            before = {node.node_id: node.usage for node in self._before}
            after = (await self._client.cluster.status()).nodes
            self._used += [_difference(before.get(node.node_id), node.usage) for node in after]

    def totals(self) -> dict[str, float | None]:
        """Return the sums. Those of the nodes are None unless every node has reported throughout."""
        used = [one for one in self._used if one is not None]
        complete = len(used) == len(self._used)
        iterations = [one.loop_iterations for one in used]
        return {
            "client_cpu_us": self._client_seconds * 1e6,
            "nodes_cpu_us": sum(one.cpu_seconds for one in used) * 1e6 if complete else None,
            "peer_messages": sum(one.peer_messages for one in used) if complete else None,
            "loop_iterations": sum(iterations) if complete and all(iterations) else None,
        }


def _difference(before: NodeUsage | None, after: NodeUsage | None) -> NodeUsage | None:
    if before is None or after is None:
        return None
    changes = [end - begin for begin, end in zip(astuple(before), astuple(after), strict=True)]
    return NodeUsage(*changes) if min(changes) >= 0 else None  # negative after a restart
