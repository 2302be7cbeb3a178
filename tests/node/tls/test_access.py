"""Every call of the contracts against everybody, on both ports of a node with TLS."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from quorumlog.common.tls import read_tls
from quorumlog.node.net.access import RoleGuard, certified_node
from quorumlog.node.net.grpc_errors import ERROR_METADATA_KEY
from quorumlog.node.net.transport import Transport
from quorumlog.node.peer.bootstrap_calls import ask_who, descriptor_of, hand_over, identify_through
from quorumlog.node.peer.dial_errors import failure_of
from quorumlog.node.peer.links import STREAM_METHOD
from quorumlog.node.peer.service import PROTOCOL_VERSION
from quorumlog.proto import activity_pb2, backup_pb2, client_pb2, internal_pb2, mirror_pb2, peer_pb2
from quorumlog.proto.peer_pb2_grpc import PeerStub
from tests.node.tls.pki import Pki, running, trust


def calls_of(*contracts: object) -> set[str]:
    services = [one for contract in contracts for one in contract.DESCRIPTOR.services_by_name.values()]  # type: ignore[attr-defined]
    methods: list[MethodDescriptor] = [method for service in services for method in service.methods]
    return {f"/{method.containing_service.full_name}/{method.name}" for method in methods}


OF_CLIENTS = calls_of(activity_pb2, backup_pb2, client_pb2, health_pb2, mirror_pb2, reflection_pb2)
OF_PEERS = calls_of(peer_pb2, internal_pb2)


def dial(address: str, folder: Path | None) -> grpc.aio.Channel:
    if folder is None:
        return grpc.aio.insecure_channel(address)
    files = read_tls(folder)
    credentials = grpc.ssl_channel_credentials(files.authorities, files.key or None, files.certificate or None)
    return grpc.aio.secure_channel(address, credentials)


async def is_served(channel: grpc.aio.Channel, method: str) -> bool:
    """Whether an empty request reaches the node's own code, which answers it or says what is wrong with it."""
    # On the wire, calls of all shapes begin like this.
    call: grpc.aio.UnaryStreamCall[Any, bytes] = channel.unary_stream(method, bytes, bytes)(b"", timeout=30)
    with contextlib.suppress(grpc.aio.AioRpcError):
        if await call.read() is not grpc.aio.EOF:
            call.cancel()
            return True
    code = (await call.code()).name
    if code in ("OK", "INVALID_ARGUMENT") or ERROR_METADATA_KEY in dict(tuple(await call.trailing_metadata())):
        return True
    assert code in ("PERMISSION_DENIED", "UNAVAILABLE", "UNIMPLEMENTED"), await call.details()
    return False


async def served(address: str, folder: Path | None) -> set[str]:
    async with dial(address, folder) as channel:
        return {method for method in sorted(OF_CLIENTS | OF_PEERS) if await is_served(channel, method)}


@pytest.mark.slow
@pytest.mark.parametrize("certificates", [True, False], ids=["mutual", "clients need no certificate"])
def test_everybody_is_served_what_is_theirs_and_nothing_else(pki: Pki, tmp_path: Path, certificates: bool) -> None:
    anonymous = set() if certificates else OF_CLIENTS
    callers: dict[str, tuple[Path | None, set[str], set[str]]] = {
        "plain text": (None, set(), set()),
        "nobody": (pki.nobody(), anonymous, set()),
        "a node of another authority": (trust(Pki(tmp_path / "other").node(2), pki), anonymous, set()),
        "a client": (pki.client(), OF_CLIENTS, set()),
        "a client that is called like a node": (pki.client("node-2.quorumlog.internal"), OF_CLIENTS, set()),
        "a node": (pki.node(2), OF_CLIENTS, OF_PEERS),
    }

    async def story() -> None:
        async with running(
            1, tmp_path / "data", tls=pki.node(1), tls_client_certificates=certificates, login_required=False
        ) as node:
            me = node.identify()
            for caller, (folder, at_client_port, at_peer_port) in callers.items():
                assert await served(me.client_address, folder) == at_client_port, caller
                assert await served(me.peer_address, folder) == at_peer_port, caller

    asyncio.run(story())


@pytest.mark.slow
def test_a_service_without_a_role_is_served_to_nobody(
    pki: Pki, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    forgotten, register = calls_of(backup_pb2, peer_pb2), RoleGuard.register

    def register_some(guard, server, role, add, servicer):
        if add.__name__ == "add_BackupServicer_to_server" or type(servicer).__name__ == "PeerService":
            register(RoleGuard(tls=True), server, role, add, servicer)  # not the guard that the server asks
        else:
            register(guard, server, role, add, servicer)

    monkeypatch.setattr(RoleGuard, "register", register_some)

    async def story() -> None:
        async with running(1, tmp_path / "data", tls=pki.node(1)) as node:
            me, folder = node.identify(), pki.node(2)
            reached = await served(me.client_address, folder) | await served(me.peer_address, folder)
            assert reached == (OF_CLIENTS | OF_PEERS) - forgotten

    asyncio.run(story())


def test_a_client_cannot_make_a_node_its_own(pki: Pki, tmp_path: Path) -> None:
    async def story() -> None:
        async with running(1, tmp_path / "data", tls=pki.node(1)) as node:
            me = descriptor_of(node.identify())
            record = internal_pb2.Founding(cluster_id=b"c" * 16, nodes=[me], voters=[1], groups_partitions=1)
            async with dial(me.peer_address, pki.client()) as channel:
                await hand_over(channel, record)
            assert node.status().state == "waiting"
            async with dial(me.peer_address, pki.node(2)) as channel:
                await hand_over(channel, record)
            assert node.identify().cluster_id == record.cluster_id, "the same words of a node do it"

    asyncio.run(story())


def test_a_node_cannot_speak_as_another(pki: Pki, tmp_path: Path) -> None:
    async def refusal(address: str, node_id: int) -> str:
        hello = peer_pb2.Hello(protocol_version=PROTOCOL_VERSION, node_id=node_id, to_node_id=1)
        async with dial(address, pki.node(2)) as channel:
            (answer,) = [one async for one in PeerStub(channel).Stream(iter([peer_pb2.Frame(hello=hello)]))]
            return answer.refusal.message

    async def story() -> None:
        async with running(1, tmp_path / "data", tls=pki.node(1)) as node:
            address = node.identify().peer_address
            assert "claims to be node 3 has the certificate of node 2" in await refusal(address, 3)
            assert "is uninitialized" in await refusal(address, 2)
            assert [hello.node_id for hello in node.identify().greeted_by] == [2]

    asyncio.run(story())


def test_a_node_cannot_listen_as_another(pki: Pki, tmp_path: Path) -> None:
    async def story() -> None:
        async with running(1, tmp_path / "data", tls=pki.node(1)) as node:
            address, transport = node.identify().peer_address, Transport(read_tls(pki.node(2)))
            async with transport.dial(address, 3) as to_another, transport.dial(address, 1) as to_it:
                with pytest.raises(grpc.aio.AioRpcError) as failed:
                    await PeerStub(to_another).Identify(peer_pb2.IdentifyRequest())
                assert "certificate is not for that node" in failure_of(failed.value.details() or "").words
                assert await identify_through(to_it) == await ask_who(transport, address, 30) == node.identify()

    asyncio.run(story())


def test_a_peer_stream_verifies_the_certificate_of_a_grpcio_server(pki: Pki, tmp_path: Path) -> None:
    async def caller(_requests, context):
        await context.write(bytes([certified_node(context)]) + await context.read())

    async def story() -> None:
        files, methods = read_tls(pki.node(1)), {"Stream": grpc.stream_stream_rpc_method_handler(caller)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("quorumlog.peer.v1.Peer", methods)])
        credentials = grpc.ssl_server_credentials([(files.key, files.certificate)], files.authorities, True)
        address = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', credentials)}"
        await server.start()
        member, stranger = Transport(read_tls(pki.node(2))), Transport(read_tls(Pki(tmp_path / "other").node(2)))
        try:
            for transport, node_id, words in ((member, 3, "is not for that node"), (stranger, 1, "not signed by a CA")):
                with pytest.raises(ConnectionError) as failed:
                    await transport.open_call(address, node_id, STREAM_METHOD, 5)
                assert words in failure_of(str(failed.value)).words
            call = await member.open_call(address, 1, STREAM_METHOD, 5)
            call.send(bytes(1 << 20))
            assert await call.receive() == b"\2" + bytes(1 << 20)
            call.close()
        finally:
            await server.stop(None)

    asyncio.run(story())


@pytest.mark.slow
def test_a_node_that_calls_itself_another_is_not_taken_for_it(
    pki: Pki, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        async with running(4, tmp_path / "data", tls=pki.node(4)) as node:
            address = node.identify().peer_address
            monkeypatch.setattr(node, "identify", lambda: peer_pb2.IdentifyResponse(node_id=3, peer_address=address))
            told = (await ask_who(Transport(read_tls(pki.node(1))), address, 2)).words
            assert isinstance(told, str)
            assert told.startswith("the peer claims to be node 3, but")

    asyncio.run(story())
