"""Streams to peers, over real sockets of this machine."""

from __future__ import annotations

import asyncio
import random

import grpc

from quorumlog.chaos.faults.proxy import Proxy
from quorumlog.node.rpc.links import PeerLinks
from quorumlog.node.rpc.peer_service import PeerService
from quorumlog.proto import internal_pb2, peer_pb2
from quorumlog.proto.peer_pb2_grpc import add_PeerServicer_to_server
from tests.node.rpc.test_peer_service import FORMER, Host


def test_a_peer_is_reached_whose_every_answer_takes_more_than_a_second() -> None:
    async def scene() -> int:
        server = grpc.aio.server()
        add_PeerServicer_to_server(PeerService(Host(), 1), server)
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        reached: asyncio.Queue[int] = asyncio.Queue(maxsize=100)
        links = PeerLinks(
            incarnation=FORMER,
            hello=lambda peer, lane: peer_pb2.Hello(node_id=2, incarnation=FORMER, session_id=5),
            on_up=lambda peer, session_id: reached.put_nowait(peer),
            on_down=lambda peer: None,
            on_waiting_peer=lambda link: asyncio.sleep(0),
            on_older_copy=lambda refusal: None,
        )
        async with Proxy(lambda own, remote: 2, random.Random(1)) as proxy:
            proxy.way(1, 2).delay_seconds = 1.3
            address = f"127.0.0.1:{await proxy.listen(1, ('127.0.0.1', port))}"
            links.set_peers([internal_pb2.NodeDescriptor(node_id=1, peer_address=address)])
            try:
                return await asyncio.wait_for(reached.get(), 20)
            finally:
                await links.stop()
                await server.stop(None)

    assert asyncio.run(scene()) == 1
