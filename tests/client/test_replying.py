"""When the search for a requester's inbox ends."""

import asyncio
from types import SimpleNamespace

import pytest

from quorumlog.aio import replies
from quorumlog.errors import TimedOut
from quorumlog.proto import client_pb2 as pb


@pytest.mark.parametrize(("up", "delivered"), [(True, True), (False, False)], ids=["slow", "down"])
def test_a_silent_node_is_asked_again_unless_it_is_down(up, delivered, monkeypatch):
    async def ask(address, *_, **__):
        asked.append(address)
        if address == 1 and asked.count(1) < 3 * replies.SEARCHES:
            raise TimedOut("no answer")
        return pb.ReplyResponse(delivered=address == 1)

    async def refresh_nodes():
        nodes[1].up = up

    monkeypatch.setattr(replies, "REPLY_SECONDS", 0)
    monkeypatch.setattr(replies, "RETRY_SECONDS", 0)
    asked, nodes = [], {number: SimpleNamespace(address=number, up=True) for number in (1, 2, 3)}
    cluster = SimpleNamespace(ask=ask, refresh_nodes=refresh_nodes, cache=SimpleNamespace(nodes=nodes))
    assert asyncio.run(replies.send_reply(cluster, 1, pb.ReplyRequest(), None)) is delivered
