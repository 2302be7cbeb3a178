"""When a worker stops offering a reply to the nodes. Only the node with the requester's inbox can deliver it."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from quorumlog.aio import replies
from quorumlog.errors import TimedOut
from quorumlog.proto import client_pb2 as pb

LATE = 3 * replies.DENIALS
"""Far more offers than the denials after which a requester counts as gone."""


class Nodes:
    """Stands in for the client's connections to three nodes.

    The node `inbox_node` times out until its `answers_at_offer`-th offer, and then takes the reply. The node `down`
    always times out. The others say that they lack the inbox.
    """

    def __init__(self, inbox_node=None, answers_at_offer=LATE, down=None):
        self.inbox_node = inbox_node
        self.answers_at_offer = answers_at_offer
        self.down = down
        self.offers = Counter()
        """How many offers each node has had. A node's address is its number."""
        self.cache = SimpleNamespace(nodes={number: SimpleNamespace(address=number, up=True) for number in (1, 2, 3)})
        self.pool = SimpleNamespace(closed=False)

    async def ask(self, address, *_, **__):
        self.offers[address] += 1
        is_still_slow = address == self.inbox_node and self.offers[address] < self.answers_at_offer
        if address == self.down or is_still_slow:
            raise TimedOut("no answer")
        return pb.ReplyResponse(delivered=address == self.inbox_node)

    async def refresh_nodes(self):
        for number, node in self.cache.nodes.items():
            node.up = number != self.down


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(replies, "REPLY_SECONDS", 0)
    monkeypatch.setattr(replies, "RETRY_SECONDS", 0)


def send(nodes, times=1):
    """Send replies to a request that names node 1 as that of its inbox. Returns whether each was delivered."""

    async def run():
        replier = replies.Replier(nodes)
        return [await replier.submit(1, pb.ReplyRequest(inbox_id=b"a")) for _ in range(times)]

    return asyncio.run(run())


@pytest.mark.parametrize(
    ("inbox_node", "down"),
    [(1, None), (2, None), (2, 1), (1, 3)],
    ids=["on the named node", "moved", "moved from a node that is down", "another node is down"],
)
def test_a_slow_node_is_asked_until_it_answers(inbox_node, down):
    assert send(Nodes(inbox_node, down=down)) == [True]


@pytest.mark.parametrize("down", [None, 1, 3])
def test_a_requester_that_is_gone_delays_only_its_first_reply(down, caplog):
    nodes = Nodes(down=down)
    assert send(nodes, times=10) == [False] * 10
    assert nodes.offers[2] == replies.DENIALS + 9  # each later reply is offered only once
    assert not caplog.records


def test_giving_up_on_a_node_that_is_up_is_logged(caplog):
    assert send(Nodes(inbox_node=1, answers_at_offer=replies.ROUNDS_MAX + 1)) == [False]
    assert [line.levelname for line in caplog.records] == ["WARNING"]
