"""Whom a member lets in: members as the catalogue knows them, and those that were admitted after what it knows."""

from pathlib import Path

from quorumlog.node.broker.core.peers.outbox import Lane
from quorumlog.node.peer.handshake import KnownPeers, PeerHandshake, descriptor_of
from quorumlog.node.peer.service import PROTOCOL_VERSION
from quorumlog.proto import internal_pb2, peer_pb2
from tests.node.broker.lone_broker import LoneBroker
from tests.node.metadata.founded import descriptor, good, incarnation

ANEW = b"\xee" * 16
LINEAGE = internal_pb2.Lineage(repair_id=b"r" * 16, ancestors=[internal_pb2.Ancestor(sequence=100)])


class Door(LoneBroker):
    """Node 1, and what it answers to nodes that knock."""

    def __init__(self, **settings) -> None:
        super().__init__(**settings)
        me = self.broker.catalogue.nodes[1].descriptor()
        self.handshake = PeerHandshake(me, 7, LINEAGE)
        self.known_peers = KnownPeers(self.broker)

    def admit(self, node: internal_pb2.NodeDescriptor, replaced: bytes = b"") -> int:
        """Admit a node; returns the version of the catalogue that did."""
        outcomes: list[object] = []
        command = internal_pb2.AdmitNode(node=node, replaced_incarnation=replaced)
        self.broker.cluster.propose(internal_pb2.ClusterCommand(admit_node=command), outcomes.append)
        self.until(lambda: bool(outcomes))
        good(outcomes[0])
        return self.broker.catalogue.nodes[node.node_id].admitted_at_version

    def refusal(self, node: internal_pb2.NodeDescriptor, **different: object) -> peer_pb2.Refusal | None:
        return self.handshake.refuse(self.hello(node, **different), self.broker)

    def hello(self, node: internal_pb2.NodeDescriptor, **different: object) -> peer_pb2.Hello:
        knocking = PeerHandshake(node, 8, LINEAGE)
        hello = knocking.hello(self.broker, 1, Lane.CONTROL)
        hello.MergeFrom(peer_pb2.Hello(**different))  # type: ignore[arg-type]
        return hello


def known(door: Door, node_id: int) -> internal_pb2.NodeDescriptor | None:
    return next((peer for peer in door.known_peers.peers() if peer.node_id == node_id), None)


def test_a_member_is_let_in() -> None:
    door = Door()
    door.admit(descriptor(2))
    assert door.refusal(door.broker.catalogue.nodes[2].descriptor()) is None


def test_a_node_of_another_cluster_and_a_misdirected_one_are_turned_away_for_good() -> None:
    door = Door()
    door.admit(descriptor(2))
    for different in ({"cluster_id": b"x" * 16}, {"to_node_id": 5}, {"protocol_version": PROTOCOL_VERSION + 1}):
        refusal = door.refusal(descriptor(2), **different)
        assert refusal is not None
        assert refusal.final
        assert not refusal.expelled


def test_the_earlier_incarnation_of_a_node_that_was_admitted_anew_is_turned_away_for_good() -> None:
    door = Door()
    door.admit(descriptor(2))
    former = door.broker.catalogue.nodes[2].descriptor()
    anew = descriptor(2)
    anew.incarnation = ANEW
    anew.admitted_at_version = door.admit(anew, replaced=incarnation(2))
    refusal = door.refusal(former)
    assert refusal is not None
    assert refusal.final
    assert refusal.expelled
    assert ANEW.hex() in refusal.message
    assert incarnation(2).hex() in refusal.message
    assert refusal.message.index("only copies") < refusal.message.index("empty"), "the warning comes before the step"
    assert door.refusal(anew) is None


def test_a_node_that_was_removed_is_turned_away_for_good() -> None:
    door = Door()
    door.admit(descriptor(2))
    member = door.broker.catalogue.nodes[2].descriptor()
    outcomes: list[object] = []
    removal = internal_pb2.RemoveNode(node_id=2, incarnation=incarnation(2))
    door.broker.cluster.propose(internal_pb2.ClusterCommand(remove_node=removal), outcomes.append)
    door.until(lambda: bool(outcomes))
    good(outcomes[0])
    refusal = door.refusal(member)
    assert refusal is not None
    assert refusal.final
    assert refusal.expelled
    assert "removed" in refusal.message
    assert refusal.message.index("only copies") < refusal.message.index("empty"), "the warning comes before the step"


def test_a_node_that_was_admitted_after_all_that_is_known_here_is_let_in_and_its_address_is_remembered() -> None:
    door = Door()
    newer = descriptor(2)
    newer.admitted_at_version = door.broker.catalogue.catalogue_version + 1000
    assert door.refusal(newer) is None
    assert door.known_peers.meet(newer)
    assert not door.known_peers.meet(newer), "nothing new"
    met = known(door, 2)
    assert met is not None
    assert (met.incarnation, met.peer_address) == (newer.incarnation, newer.peer_address)


def test_a_newer_incarnation_of_a_known_node_stands_for_it_until_the_catalogue_has_its_word() -> None:
    door = Door()
    door.admit(descriptor(2))
    newer = descriptor(2)
    newer.incarnation = ANEW
    newer.admitted_at_version = door.broker.catalogue.catalogue_version + 1
    assert door.refusal(newer) is None
    assert door.known_peers.meet(newer)
    met = known(door, 2)
    assert met is not None
    assert met.incarnation == ANEW
    door.admit(descriptor(3))  # the catalogue moves on, and does not say so
    found = known(door, 2)
    assert found is not None
    assert found.incarnation == incarnation(2)


def test_a_member_that_comes_back_at_another_address_is_spoken_to_there_until_the_catalogue_says_so() -> None:
    door = Door()
    door.admit(descriptor(2))
    back = door.broker.catalogue.nodes[2].descriptor()
    back.peer_address = "elsewhere:7170"
    assert door.refusal(back) is None
    assert door.known_peers.meet(back)
    met = known(door, 2)
    assert met is not None
    assert met.peer_address == "elsewhere:7170"


def test_a_member_that_comes_back_to_its_registered_address_is_spoken_to_there_again() -> None:
    door = Door()
    node = descriptor(2)
    node.host = "machine-2"  # a hello does not tell it
    door.admit(node)
    right = door.hello(door.broker.catalogue.nodes[2].descriptor())
    wrong = door.hello(door.broker.catalogue.nodes[2].descriptor(), peer_address="unreachable:7170")
    assert door.known_peers.meet(descriptor_of(wrong))
    assert door.known_peers.meet(descriptor_of(right))
    assert not door.known_peers.meet(descriptor_of(right)), "nothing new"


def test_a_removed_nodes_certificate_is_refused_until_the_node_is_added_again() -> None:
    door, other = Door(tls=Path("pki")), Door()
    claiming = descriptor(2)
    claiming.admitted_at_version = 10**9
    door.known_peers.meet(claiming)
    for one in door, other:
        one.admit(descriptor(2))
        removal = internal_pb2.RemoveNode(node_id=2, incarnation=incarnation(2))
        good(one.broker.catalogue.apply(0, internal_pb2.ClusterCommand(remove_node=removal)))
    door.broker.catalogue.restore(door.broker.catalogue.snapshot())
    anew = descriptor(2)
    anew.incarnation, anew.admitted_at_version = ANEW, 10**9

    def knock(node):
        """Returns whether it is let in. The two members know each other as node 3."""
        refusal = door.refusal(node)
        for sender, receiver in (door, other), (other, door):
            for message in sender.broker.outbox.control(3).forwarded:
                receiver.broker.context.mailbox._on_forwarded(3, message)
        assert refusal is None or not refusal.final
        return refusal is None

    door.broker.liveness.on_connected(3, 1, door.clock.now())
    assert known(door, 2) is None, "its open streams end"
    assert [knock(claiming), knock(anew), knock(anew)] == [False] * 3
    other.admit(anew)  # `door` misses this
    assert [knock(anew), knock(anew), knock(claiming)] == [False, True, False]
    door.admit(anew)
    assert knock(anew)
    assert not door.broker.catalogue.removed_nodes
