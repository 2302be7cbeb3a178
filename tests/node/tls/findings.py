"""What doctor finds about a TLS connection."""

from __future__ import annotations

import asyncio

from quorumlog.node.server import NodeServer
from quorumlog.proto import client_pb2 as pb


async def finding_of(node: NodeServer, words: str) -> pb.Finding:
    async with asyncio.timeout(60):
        while not (told := [one for one in node.status().findings if words in one.message]):  # noqa: ASYNC110 - nothing else tells it
            await asyncio.sleep(0.05)
    return told[0]
