"""The gRPC service for peers: their streams to this node, and the calls that bring it into a cluster."""

import logging
from collections.abc import AsyncIterator, Mapping
from typing import Final, Protocol, cast, override

import grpc
from google.protobuf.message import DecodeError

from quorumlog.node.broker.core.peers.outbox import Packet
from quorumlog.node.errors import EntryCorrupt, NodeStopping
from quorumlog.node.net.access import certified_node
from quorumlog.node.net.http2.stream import Http2Stream
from quorumlog.node.net.metering import CURRENT_RESERVATION
from quorumlog.node.peer.codec import packet_of
from quorumlog.node.peer.flow_control import ReceiveWindow
from quorumlog.proto import internal_pb2, peer_pb2
from quorumlog.proto.peer_pb2_grpc import PeerServicer

log = logging.getLogger(__name__)

PROTOCOL_VERSION: Final = 3


class PeerHost(Protocol):
    """What the service needs of the node."""

    def refuse(self, hello: peer_pb2.Hello) -> peer_pb2.Refusal | None:
        """Why a stream with this hello is rejected; None if it is accepted."""

    def welcome(self) -> peer_pb2.Welcome:
        """The response to an accepted hello."""

    def on_connected(self, peer: int, session_id: int) -> None:
        """A stream from the peer was accepted. `session_id` identifies the peer's process."""

    def on_packet(self, peer: int, session_id: int, packet: Packet) -> None:
        """Handle a packet from the peer's process `session_id`."""

    def on_disconnected(self, peer: int) -> None:
        """A stream from the peer's latest process ended."""

    def identify(self) -> peer_pb2.IdentifyResponse:
        """Describe this node for bootstrap."""

    async def found(
        self, founding: internal_pb2.Founding, admitted: internal_pb2.NodeDescriptor | None
    ) -> peer_pb2.FoundResponse:
        """Join the cluster if its bootstrap record (`founding`) or a later admission (`admitted`) names this node.

        Raises NodeStopping.
        """


class PeerService(PeerServicer):
    """Serves `quorumlog.peer.v1.Peer`."""

    def __init__(self, host: PeerHost, node_id: int) -> None:
        self._host = host
        self._node_id = node_id
        self._sessions: dict[int, int] = {}
        self._incarnations: dict[int, bytes] = {}

    def end_strangers(self, members: Mapping[int, bytes]) -> None:
        """Disconnect the streams of incarnations that are no longer members.

        `members` maps each member's node id to its incarnation, the random id of its data folder.
        """
        for peer, incarnation in list(self._incarnations.items()):
            if members.get(peer) != incarnation:
                del self._incarnations[peer], self._sessions[peer]  # the streams end at their next frame
                self._host.on_disconnected(peer)

    @override
    async def Stream(  # type: ignore[override]
        self,
        request_iterator: AsyncIterator[peer_pb2.Frame],
        context: grpc.aio.ServicerContext[peer_pb2.Frame, peer_pb2.HelloAnswer],
    ) -> None:
        """Serve one incoming peer channel until it ends."""
        first: object = await context.read()
        if not isinstance(first, peer_pb2.Frame) or not first.HasField("hello"):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the first frame of a peer stream must be `hello`")
        hello = first.hello
        refusal = _refuse_impostor(hello, certified_node(context)) or self._host.refuse(hello)
        if refusal is not None:
            await context.write(peer_pb2.HelloAnswer(refusal=refusal))
            return
        peer = hello.node_id
        session_id = hello.session_id
        CURRENT_RESERVATION.get().trust()
        # Only the peer's latest process is served; streams of an earlier process end at their next frame.
        self._sessions[peer] = session_id
        self._incarnations[peer] = hello.incarnation
        self._host.on_connected(peer, session_id)
        try:
            await context.write(peer_pb2.HelloAnswer(welcome=self._host.welcome()))
            await self._receive(cast("Http2Stream", context), hello)
        finally:
            if self._sessions.get(peer) == session_id:
                self._host.on_disconnected(peer)

    async def _receive(self, stream: Http2Stream, hello: peer_pb2.Hello) -> None:
        peer = hello.node_id
        session_id = hello.session_id
        incarnation = hello.incarnation
        receipts = ReceiveWindow()
        account = CURRENT_RESERVATION.get().account

        def on_frame(data: bytes) -> bool:
            account.on_read(len(data))  # metered per connection, since a connection may outlast this stream
            if self._sessions.get(peer) != session_id:
                return False
            try:
                frame = peer_pb2.Frame.FromString(data)
                if frame.incarnation != incarnation:
                    raise ValueError("a frame names another incarnation")
                packet = packet_of(frame, peer, self._node_id)
            except (DecodeError, EntryCorrupt, ValueError) as error:
                log.warning("dropping the stream of node %d: %s", peer, error)
                return False
            self._host.on_packet(peer, session_id, packet)
            if (receipt := receipts.on_read(len(data))) is not None:
                stream.send(peer_pb2.HelloAnswer(receipt=receipt).SerializeToString())
            return True

        await stream.receive_each(on_frame)

    @override
    async def Identify(
        self,
        request: peer_pb2.IdentifyRequest,
        context: grpc.aio.ServicerContext[peer_pb2.IdentifyRequest, peer_pb2.IdentifyResponse],
    ) -> peer_pb2.IdentifyResponse:
        return self._host.identify()

    @override
    async def Found(
        self,
        request: peer_pb2.FoundRequest,
        context: grpc.aio.ServicerContext[peer_pb2.FoundRequest, peer_pb2.FoundResponse],
    ) -> peer_pb2.FoundResponse:
        """Validate a bootstrap record, which names a cluster and its initial nodes, and pass it to the node."""
        try:
            founding = internal_pb2.Founding.FromString(request.founding)
            admitted = internal_pb2.NodeDescriptor.FromString(request.admitted) if request.admitted else None
        except DecodeError as error:
            return peer_pb2.FoundResponse(message=f"the bootstrap record cannot be read: {error}")
        if not founding.voters or not {node.node_id for node in founding.nodes}.issuperset(founding.voters):
            return peer_pb2.FoundResponse(
                message="the bootstrap record names no voters, or some that are not its nodes"
            )
        try:
            return await self._host.found(founding, admitted)
        except NodeStopping as error:  # not a refusal, which the peer would report as a wrong identity
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))


def _refuse_impostor(hello: peer_pb2.Hello, certified: int | None) -> peer_pb2.Refusal | None:
    """Refuse a hello whose node id differs from the one in the peer's certificate.

    `certified` is None only without TLS: with TLS, the interceptor in net/access.py has already rejected callers
    without a node certificate.
    """
    if certified in (None, hello.node_id):
        return None
    message = (
        f"a peer that claims to be node {hello.node_id} has the certificate of node {certified}: give each node its "
        "own certificate"
    )
    return peer_pb2.Refusal(message=message, final=True)
