"""When the search for a requester's inbox ends."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from quorumlog.aio import replies
from quorumlog.errors import TimedOut
from quorumlog.proto import client_pb2 as pb

LATE = 3 * replies.DENIALS


class Nodes:
    """Three nodes. That of the inbox takes a reply from its `late`-th offer on; the others say that they lack it."""

    def __init__(self, inbox=None, late=LATE, down=None):
        self.inbox, self.late, self.down, self.offers = inbox, late, down, Counter()
        self.cache = SimpleNamespace(nodes={number: SimpleNamespace(address=number, up=True) for number in (1, 2, 3)})
        self.pool = SimpleNamespace(closed=False)

    async def ask(self, address, *_, **__):
        self.offers[address] += 1
        if address == self.down or (address == self.inbox and self.offers[address] < self.late):
            raise TimedOut("no answer")
        return pb.ReplyResponse(delivered=address == self.inbox)

    async def refresh_nodes(self):
        for number, node in self.cache.nodes.items():
            node.up = number != self.down


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(replies, "REPLY_SECONDS", 0)
    monkeypatch.setattr(replies, "RETRY_SECONDS", 0)


def send(nodes, times=1):
    """Send replies to a request that names node 1."""

    async def run():
        replier = replies.Replier(nodes)
        return [await replier.submit(1, pb.ReplyRequest(inbox_id=b"a")) for _ in range(times)]

    return asyncio.run(run())


@pytest.mark.parametrize(("inbox", "down"), [(1, None), (2, None), (2, 1), (1, 3)])
def test_a_slow_node_is_asked_until_it_answers(inbox, down):
    assert send(Nodes(inbox, down=down)) == [True]


@pytest.mark.parametrize("down", [None, 1, 3])
def test_a_requester_that_is_gone_delays_only_its_first_reply(down, caplog):
    nodes = Nodes(down=down)
    assert send(nodes, 10) == [False] * 10
    assert nodes.offers[2] == replies.DENIALS + 9
    assert not caplog.records


def test_giving_up_on_a_node_that_is_up_is_logged(caplog):
    assert send(Nodes(1, late=replies.ROUNDS_MAX + 1)) == [False]
    assert [line.levelname for line in caplog.records] == ["WARNING"]
