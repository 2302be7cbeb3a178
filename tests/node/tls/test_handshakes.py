"""What clients and operators are told when TLS does not fit, and that new files need no restart on either side."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519

from quorumlog import aio
from quorumlog.aio.rpc.tls import ClientTls
from quorumlog.errors import ConnectionFailed, Fatal, InvalidRequest
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.examine import examine, judge
from quorumlog.waiting import Wait
from tests.node.starting import found
from tests.node.tls.findings import finding_of
from tests.node.tls.pki import YEAR, Pki, running, trust


def client_with_key(pki: Pki, key) -> Path:
    folder, pem = pki.client(), serialization.Encoding.PEM
    signer = serialization.load_pem_private_key(next(pki.folder.glob("authority/*.key")).read_bytes(), None)
    old = x509.load_pem_x509_certificate((folder / "tls.crt").read_bytes())
    validity = old.not_valid_before_utc, old.not_valid_after_utc
    builder = x509.CertificateBuilder(old.issuer, old.subject, key.public_key(), 1, *validity, list(old.extensions))
    (folder / "tls.crt").write_bytes(builder.sign(signer, hashes.SHA256()).public_bytes(pem))
    (folder / "tls.key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return folder


def client_with_ed25519(pki: Pki) -> Path:
    return client_with_key(pki, ed25519.Ed25519PrivateKey.generate())


def client_with_p521(pki: Pki) -> Path:
    return client_with_key(pki, ec.generate_private_key(ec.SECP521R1()))


def give_up_if_hopeless(wait: Wait) -> None:
    if wait.hopeless:
        raise wait.cause


@pytest.mark.slow
@pytest.mark.parametrize(
    ("of_node", "of_client", "host", "stage", "said"),
    [
        (lambda pki: pki.node(1), lambda pki: None, "127.0.0.1", "tls", "expects TLS.*--tls FOLDER"),
        (lambda pki: None, lambda pki: pki.client(), "127.0.0.1", "tls", "does not speak TLS"),
        (lambda pki: pki.node(1), lambda pki: pki.nobody(), "127.0.0.1", "auth", "wants a certificate"),
        (lambda pki: pki.node(1), lambda pki: pki.client(), "localhost", "tls", "mismatch.*name that is in the"),
        (
            lambda pki: pki.node(1),
            lambda pki: Pki(pki.folder / "other").client(),
            "127.0.0.1",
            "tls",
            "ca.crt holds the cluster's CA",
        ),
        (
            lambda pki: pki.node(1),
            lambda pki: trust(Pki(pki.folder / "other").client(), pki),
            "127.0.0.1",
            "auth",
            "rejects the certificate in",
        ),
        (
            lambda pki: trust(pki.node(1), pki, Pki(pki.folder / "old", 2 * YEAR)),
            lambda pki: trust(Pki(pki.folder / "old", 2 * YEAR).client(), pki),
            "127.0.0.1",
            "auth",
            "it has expired",
        ),
        (lambda pki: pki.node(1), client_with_ed25519, "127.0.0.1", "auth", "Ed25519.*RSA, P-256 or P-384"),
        (lambda pki: pki.node(1), client_with_p521, "127.0.0.1", "auth", "P-521.*RSA, P-256 or P-384"),
        (lambda pki: pki.node(1), client_with_ed25519, "localhost", "tls", "mismatch"),
    ],
)
def test_a_client_is_told_what_does_not_fit(
    pki: Pki,
    tmp_path: Path,
    of_node: Callable[[Pki], Path | None],
    of_client: Callable[[Pki], Path | None],
    host: str,
    stage: str,
    said: str,
) -> None:
    async def story() -> None:
        async with running(1, tmp_path / "data", tls=of_node(pki)) as node:
            address, folder = node.identify().client_address.replace("127.0.0.1", host), of_client(pki)
            with pytest.raises(ConnectionFailed, match=said) as failed:
                await aio.connect(address, tls=folder, on_waiting=give_up_if_hopeless)
            (diagnosis,) = judge(await examine(address, folder))
            assert failed.value.stage == diagnosis.stage == stage

    asyncio.run(story())


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("Ed25519", ed25519.Ed25519PrivateKey.generate()),
        ("Ed448", ed448.Ed448PrivateKey.generate()),
        ("P-521", ec.generate_private_key(ec.SECP521R1())),
        ("P-224", ec.generate_private_key(ec.SECP224R1())),
        ("secp256k1", ec.generate_private_key(ec.SECP256K1())),
        ("Brainpool", ec.generate_private_key(ec.BrainpoolP256R1())),
    ],
)
def test_a_key_that_grpc_cannot_verify_is_named_before_dialling(pki: Pki, caplog, name: str, key) -> None:
    ClientTls(client_with_key(pki, ec.generate_private_key(ec.SECP384R1())))
    assert not caplog.text
    ClientTls(client_with_key(pki, key))
    assert name in caplog.text
    assert "RSA, P-256 or P-384" in caplog.text


def test_such_a_key_works_with_nodes_that_ask_for_no_certificate(pki: Pki, tmp_path: Path) -> None:
    async def story() -> None:
        async with running(
            1, tmp_path / "data", tls=pki.node(1), tls_client_certificates=False, login_required=False
        ) as node:
            for of_client in client_with_ed25519, client_with_p521:
                assert (await examine(node.identify().client_address, of_client(pki))).answers

    asyncio.run(story())


def test_a_client_at_the_peer_port_is_told_so(pki: Pki, tmp_path: Path) -> None:
    async def story() -> None:
        async with running(1, tmp_path / "data", tls=pki.node(1)) as node:
            with pytest.raises(Fatal, match="is the peer port of a node"):
                await aio.connect(node.identify().peer_address, tls=pki.client())

    asyncio.run(story())


def test_files_that_a_client_cannot_use_are_refused_before_it_dials(pki: Pki) -> None:
    async def connect(folder: object) -> None:
        await aio.connect("127.0.0.1:1", tls=folder)  # type: ignore[arg-type]

    mixed = pki.client()
    shutil.copy(pki.node(1) / "tls.key", mixed)
    for folder, said in ((mixed, "the matching key"), (pki.folder, "cannot read .*ca.crt"), (True, "not a folder")):
        with pytest.raises(InvalidRequest, match=said):
            asyncio.run(connect(folder))


def test_the_variable_is_for_the_cluster_of_the_environment_alone(
    pki: Pki, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        async with running(1, tmp_path / "1", tls=pki.node(1)) as secure, running(2, tmp_path / "2") as plain:
            monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", secure.identify().client_address)
            monkeypatch.setenv("QUORUMLOG_CLIENT_TLS", str(pki.client()))
            for bootstrap in (None, plain.identify().client_address):
                await (await aio.connect(bootstrap, on_waiting=give_up_if_hopeless)).close()

    asyncio.run(story())


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("of_peer", "said"),
    [
        (lambda pki: Pki(pki.folder / "other").node(2), "is not signed by a CA in this node's ca.crt"),
        (lambda pki: None, "does not speak TLS"),
    ],
)
def test_a_peer_that_comes_back_with_other_tls_is_named(
    pki: Pki, tmp_path: Path, of_peer: Callable[[Pki], Path | None], said: str
) -> None:
    async def story() -> None:
        async with running(1, tmp_path / "1", tls=pki.node(1), stop_timeout_seconds=0) as node:
            async with running(2, tmp_path / "2", tls=pki.node(2), stop_timeout_seconds=0) as peer:
                await found(node, peer)
                me = peer.identify()
                addresses = {"peer_address": me.peer_address, "client_address": me.client_address}
                while not node.status().nodes:  # noqa: ASYNC110 - nothing else tells it
                    await asyncio.sleep(0.01)
            async with running(2, tmp_path / "2", tls=of_peer(pki), **addresses):
                finding = await finding_of(node, said)
                assert (finding.severity, finding.subject) == (pb.PROBLEM, "node 2")
                worst = judge(await examine(node.identify().client_address, pki.client()))[0]
                assert finding.fix in worst.fix

    asyncio.run(story())


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.encode("utf-8-sig"),
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
        lambda text: ("Z\u00fcrich " + text.replace("\n", "  ")).encode("latin-1"),
    ],
)
def test_pem_files_work_however_they_were_saved(pki, tmp_path, saved):
    def save_again(folder):
        for path in folder.iterdir():
            path.write_bytes(saved(path.read_text()))
        return folder

    async def story():
        issuer = Pki(save_again(pki.folder / "authority").parent)
        async with running(1, tmp_path / "data", tls=save_again(issuer.node(1))) as node:
            return judge(await examine(node.identify().client_address, save_again(issuer.client())))

    assert [one.message for one in asyncio.run(story())] == ["it belongs to no cluster yet"]


def test_an_intermediate_ca_is_not_blamed_for_a_missing_client_certificate(pki, tmp_path):
    path = pki.folder / "authority/ca.crt"
    ca = x509.load_pem_x509_certificate(path.read_bytes())
    root, validity = x509.Name.from_rfc4514_string("CN=root"), (ca.not_valid_before_utc, ca.not_valid_after_utc)
    builder = x509.CertificateBuilder(root, ca.subject, ca.public_key(), 1, *validity, list(ca.extensions))
    signed = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    path.write_bytes(signed.public_bytes(serialization.Encoding.PEM))

    async def story():
        issuer = Pki(pki.folder)
        async with running(1, tmp_path / "data", tls=issuer.node(1)) as node:
            return judge(await examine(node.identify().client_address, issuer.nobody()))

    (diagnosis,) = asyncio.run(story())
    assert "wants a certificate" in diagnosis.message
