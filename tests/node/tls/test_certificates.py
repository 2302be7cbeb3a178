"""Certificates are made by one command, and a node says what is wrong with its own before anybody dials."""

import asyncio
import shutil
import stat
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from quorumlog.cli.main import main
from quorumlog.common.tls import read_tls
from quorumlog.node.clock import ManualClock, SystemClock
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.config.sources import load_config
from quorumlog.node.errors import CertificateUnusable
from quorumlog.node.runtime.tls_reload import TlsReloader
from quorumlog.node.tls.checking import read_checked
from quorumlog.node.tls.names import node_named
from quorumlog.proto import client_pb2 as pb
from tests.harness.unreadable import fail_stat
from tests.node.tls.company import Company
from tests.node.tls.pki import ANY_PORT, YEAR, Pki, trust

DAY_SECONDS = 86_400


def check(folder: Path, host: str = "127.0.0.1") -> None:
    read_checked(folder, 1, host, datetime.now(UTC))


# ------------------------------------------------------------------------------------------------------ quorumlog cert


def test_one_command_makes_authority_nodes_and_clients(tmp_path: Path) -> None:
    assert main(["cert", str(tmp_path), "--node", "1=10.0.0.1,One.example.org,[::1]", "--client", "billing"]) == 0
    for host in ("10.0.0.1", "one.example.org", "::1"):
        check(tmp_path / "node-1", host)
    modes = {str(path.relative_to(tmp_path)): stat.S_IMODE(path.stat().st_mode) for path in tmp_path.glob("*/*")}
    assert modes == {
        "authority/ca.crt": 0o644,
        "authority/ca.key": 0o600,
        **{f"{own}/{name}": 0o644 for own in ("node-1", "client-billing") for name in ("ca.crt", "tls.crt")},
        **{f"{own}/tls.key": 0o600 for own in ("node-1", "client-billing")},
    }


def test_repeating_it_renews_those_that_are_named_under_the_same_authority(tmp_path: Path) -> None:
    assert main(["cert", str(tmp_path), "--node", "1=a", "--node", "2=b"]) == 0
    first, second = read_tls(tmp_path / "node-1"), read_tls(tmp_path / "node-2")
    assert main(["cert", str(tmp_path), "--node", "1=a"]) == 0
    renewed = read_tls(tmp_path / "node-1")
    assert (renewed.authorities, read_tls(tmp_path / "node-2")) == (first.authorities, second)
    assert renewed.key != first.key


def test_an_unreadable_authority_is_not_taken_for_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    before = (key := Pki(tmp_path).folder / "authority/ca.key").read_bytes()
    fail_stat(monkeypatch, key, key.with_name("ca.crt"))
    for arguments in ["--renew"], ["--client", "billing"]:
        assert main(["cert", str(tmp_path), *arguments]) == 1
        assert "Permission denied" in capsys.readouterr().err
    assert key.read_bytes() == before


def test_an_unreadable_certificate_is_not_taken_for_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its files may be links into a closed folder, such as certbot's."""
    folder = Pki(tmp_path).node(1)
    fail_stat(monkeypatch, folder / "tls.crt", folder / "tls.key")
    with pytest.raises(CertificateUnusable, match="let the node's user read it"):
        check(folder)


def test_cert_says_why_it_makes_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cert", str(tmp_path), "--node", "1=a", "--node", "1=b"]) == 2
    assert "a node is named twice: give all its hosts at once" in capsys.readouterr().err
    assert main(["cert", str(Pki(tmp_path / "old", 11 * YEAR).folder), "--client", "billing"]) == 1
    assert "has expired: create a new one in another folder" in capsys.readouterr().err
    (tmp_path / "file").touch()
    assert main(["cert", str(tmp_path / "file")]) == 1
    assert "Not a directory; name a folder that this user can" in capsys.readouterr().err


def test_another_authority_that_is_handed_on_is_named(pki: Pki, capsys: pytest.CaptureFixture[str]) -> None:
    trust(pki.folder / "authority", pki, Pki(pki.folder / "former"))
    assert main(["cert", str(pki.folder), "--client", "billing"]) == 0
    assert "also trusts CN=quorumlog authority" in capsys.readouterr().out


@pytest.mark.parametrize("lost", ["ca.key", "ca.crt"])
def test_half_an_authority_is_not_replaced(pki: Pki, lost: str, capsys: pytest.CaptureFixture[str]) -> None:
    before = read_tls(pki.node(1))
    (pki.folder / "authority" / lost).unlink()
    assert main(["cert", str(pki.folder), "--node", "1=a"]) == 1
    assert "restore them, or create a new CA in another folder" in capsys.readouterr().err
    assert read_tls(pki.folder / "node-1") == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "said"),
    [
        ("--node 1", "is not ID=HOST"),
        ("--node 0=a", "is not ID=HOST"),
        ("--node 1=0.0.0.0", "clients cannot connect to 0.0.0.0"),
        ("--node 1=a:7070", "leave out any port"),
        ("--node 1=node-2.quorumlog.internal", "reserved for node identities"),
        ("--node 1=*.Quorumlog.internal", "reserved for node identities"),
        ("--client node-2.quorumlog.internal", "reserved for node identities"),
        ("--client ../up", "is not a valid client name"),
        ("--days 0", "from 1 to 3650"),
    ],
)
def test_what_cannot_be_issued_is_refused(
    tmp_path: Path, given: str, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["cert", str(tmp_path), *given.split()])
    assert said in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


# -------------------------------------------------------------------------------------------------------- a node's own


@pytest.mark.parametrize(
    "names",
    [
        ["node.quorumlog.internal"],
        ["*.quorumlog.internal"],
        ["node-01.quorumlog.internal"],
        ["node-1.quorumlog.internal.example.org"],
        ["my-node-1.quorumlog.internal"],
        ["node-1.quorumlog.internal", "node-2.quorumlog.internal"],
    ],
)
def test_names_that_are_nearly_those_of_one_node_are_nobodys(names: list[str]) -> None:
    assert node_named(names) is None


def without(folder: Path, *names: str) -> Path:
    for name in names:
        (folder / name).unlink()
    return folder


def with_file(folder: Path, name: str, content: bytes) -> Path:
    (folder / name).write_bytes(content)
    return folder


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda pki: pki.folder / "none", "cannot read .*none/ca.crt: No such file"),
        (lambda pki: without(pki.node(1), "tls.key"), "cannot read .*tls.key"),
        (lambda pki: pki.nobody(), "tls.crt is missing"),
        (lambda pki: with_file(pki.node(1), "ca.crt", b"\xff"), "ca.crt is missing, or holds no certificate"),
        (lambda pki: with_file(pki.node(1), "tls.key", b""), "tls.key is not an unencrypted PEM private key"),
        (lambda pki: with_file(pki.node(1), "tls.key", read_tls(pki.node(2)).key), "is not the key of tls.crt"),
        (lambda pki: pki.node(2), "is that of node 2, and this is node 1"),
        (lambda pki: pki.client(), "is not a node certificate: it needs the DNS names node-1.quorumlog.internal"),
        (lambda pki: pki.node(1, "10.0.0.1"), "does not name 127.0.0.1, the host advertised to clients"),
        (lambda pki: trust(pki.node(1), Pki(pki.folder / "other")), "not signed by any CA"),
        (lambda pki: Pki(pki.folder / "old", 2 * YEAR).node(1), "is valid from .* clock says"),
        (lambda pki: Pki(pki.folder / "early", -YEAR).node(1), "is valid from .* clock says"),
    ],
)
def test_files_that_a_node_cannot_work_with_are_named_with_the_fix(
    pki: Pki, make: Callable[[Pki], Path], said: str
) -> None:
    with pytest.raises(CertificateUnusable, match=f"{said}.*quorumlog cert FOLDER --node 1=127.0.0.1"):
        check(make(pki))


def test_a_wildcard_stands_for_one_label(pki: Pki) -> None:
    check(pki.node(1, "*.example.org"), "One.example.org")
    with pytest.raises(CertificateUnusable, match="does not name"):
        check(pki.folder / "node-1", "one.two.example.org")


@pytest.mark.parametrize("usage", [x509.OID_CLIENT_AUTH, x509.OID_SERVER_AUTH])
def test_a_node_both_listens_and_dials_with_its_certificate(pki: Pki, usage: x509.ObjectIdentifier) -> None:
    folder = pki.node(1)
    own = x509.load_pem_x509_certificate(read_tls(folder).certificate)
    key = load_pem_private_key((pki.folder / "authority" / "ca.key").read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    others = [one for one in own.extensions if one.oid != x509.ExtendedKeyUsage.oid]
    builder = x509.CertificateBuilder(
        own.issuer, own.subject, own.public_key(), 1, own.not_valid_before_utc, own.not_valid_after_utc, others
    )
    narrow = builder.add_extension(x509.ExtendedKeyUsage([usage]), False).sign(key, hashes.SHA256())
    with pytest.raises(CertificateUnusable, match=r"must allow both serverAuth and clientAuth.*quorumlog cert"):
        check(with_file(folder, "tls.crt", narrow.public_bytes(Encoding.PEM)))


def foreign(folder: Path, key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey, *more_names: str) -> Path:
    """Node 1's folder by another kind of authority: one in between, and no usages."""
    now = datetime.now(UTC)

    def signed(subject: str, issuer: str, extension: x509.ExtensionType) -> bytes:
        by, to = (x509.Name.from_rfc4514_string(f"CN={name}") for name in (issuer, subject))
        builder = x509.CertificateBuilder().issuer_name(by).subject_name(to).public_key(key.public_key())
        builder = builder.serial_number(1).not_valid_before(now - YEAR).not_valid_after(now + YEAR)
        return builder.add_extension(extension, False).sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)

    names = map(x509.DNSName, ("node-1.quorumlog.internal", "node.quorumlog.internal", "one", *more_names))
    own, signs = signed("own", "between", x509.SubjectAlternativeName(names)), x509.BasicConstraints(True, None)
    with_file(folder, "ca.crt", signed("root", "root", signs))
    with_file(folder, "tls.key", key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
    return with_file(folder, "tls.crt", own + signed("between", "root", signs))


@pytest.mark.slow
def test_another_kind_of_authority_will_do_unless_grpc_would_fail_or_be_fooled(tmp_path: Path) -> None:
    key = rsa.generate_private_key(65537, 2048)
    check(foreign(tmp_path, key), "one")
    with pytest.raises(CertificateUnusable, match=r"no other one in quorumlog\.internal"):
        check(foreign(tmp_path, key, "*.quorumlog.internal"), "one")
    with pytest.raises(CertificateUnusable, match="gRPC supports no others"):
        check(foreign(tmp_path, ec.generate_private_key(ec.SECP521R1())), "one")


@pytest.mark.slow
def test_config_check_looks_at_the_certificate_and_at_who_could_listen(
    pki: Pki, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = {"NODE_ID": "1", "DATA": "data", "CLIENT_ADDRESS": "localhost:7070", "PEER_ADDRESS": "10.0.0.1:7170"}
    for name, value in settings.items():
        monkeypatch.setenv(f"QUORUMLOG_{name}", value)
    assert main(["config", "check"]) == 1
    assert "peer_address = '10.0.0.1:7170' is open to other machines" in capsys.readouterr().err
    assert main(["node"]) == 2
    assert "--insecure" in capsys.readouterr().err
    assert main(["config", "check", "--insecure"]) == 0
    monkeypatch.setenv("QUORUMLOG_TLS", str(pki.node(1)))
    assert main(["config", "check"]) == 1
    assert "does not name localhost" in capsys.readouterr().err
    pki.node(1, "localhost")
    assert main(["config", "check"]) == 0
    assert not capsys.readouterr().err
    for port, listener in enumerate(("client_external", "kafka", "kafka_external"), 9000):
        monkeypatch.setenv(f"QUORUMLOG_{listener.upper()}_ADDRESS", f"localhost:{port}")
        monkeypatch.setenv(f"QUORUMLOG_{listener.upper()}_ADVERTISED", f"host{port}.example.org:{port}")
        assert main(["config", "check"]) == 0
        assert f"does not name host{port}.example.org, the host of {listener}_advertised" in capsys.readouterr().err

    public = Company(pki.folder / "public").server("localhost", "*.example.org")
    monkeypatch.setenv("QUORUMLOG_TLS", str(pki.node(1, "internal")))
    monkeypatch.setenv("QUORUMLOG_TLS_CLIENT_PORTS", str(public))
    (public / "ca.crt").unlink()
    assert main(["config", "check"]) == 1
    assert "ca.crt" in capsys.readouterr().err
    monkeypatch.setenv("QUORUMLOG_TLS_CLIENT_CERTIFICATES", "false")
    assert main(["config", "check"]) == 0
    assert not capsys.readouterr().err


# ------------------------------------------------------------------------------------------------------------ rotation


def rotating(folder: Path) -> tuple[TlsReloader, ManualClock]:
    clock = ManualClock(wall_ms=SystemClock().wall_ms())
    return TlsReloader(NodeConfig(1, folder, ANY_PORT, ANY_PORT, tls=folder), clock), clock


def test_files_that_are_half_replaced_are_told_of_and_taken_once_they_are_whole(pki: Pki) -> None:
    folder = shutil.copytree(pki.node(1), pki.folder / "in use")
    rotation, _ = rotating(folder)
    former, renewed = read_tls(folder), read_tls(pki.node(1))
    with_file(folder, "tls.key", renewed.key)
    asyncio.run(rotation.look())
    (finding,) = rotation.findings()
    assert (rotation.transport.files, finding.severity) == (former, pb.WARNING)
    assert "tls.key is not the key of tls.crt" in finding.fix
    with_file(folder, "tls.crt", renewed.certificate)
    asyncio.run(rotation.look())
    assert (rotation.transport.files, list(rotation.findings())) == (renewed, [])


def test_a_link_that_is_turned_to_other_files_is_followed(pki: Pki, tmp_path: Path) -> None:
    link = tmp_path / "current"
    link.symlink_to(shutil.copytree(pki.node(1), tmp_path / "first"))
    settings = {"NODE_ID": "1", "DATA": "data", "CLIENT_ADDRESS": ANY_PORT, "PEER_ADDRESS": ANY_PORT, "TLS": str(link)}
    config = load_config(None, {f"QUORUMLOG_{name}": value for name, value in settings.items()})
    rotation = TlsReloader(config, SystemClock())
    link.unlink()
    link.symlink_to(pki.node(1))
    asyncio.run(rotation.look())
    assert rotation.transport.files == read_tls(pki.folder / "node-1")


@pytest.mark.parametrize(
    ("lifetime_days", "days", "severities"),
    [(365, 334, []), (365, 336, [pb.WARNING]), (365, 366, [pb.PROBLEM]), (9, 6, [pb.INFO]), (9, 7, [pb.WARNING])],
)
def test_the_end_of_a_certificate_is_told_in_time(
    pki: Pki, lifetime_days: int, days: int, severities: list[int]
) -> None:
    rotation, clock = rotating(pki.node(1, lifetime=timedelta(days=lifetime_days)))
    clock.advance(days * DAY_SECONDS)
    assert [finding.severity for finding in rotation.findings()] == severities
    for finding in rotation.findings():
        assert f"its certificate {'expired' if days > lifetime_days else 'expires'} on 2" in finding.message
        assert "`quorumlog cert`); no restart is needed" in finding.fix


def test_files_that_stay_as_they_are_are_checked_again_only_when_their_time_is_over(pki: Pki) -> None:
    folder, now = pki.node(1), datetime.now(UTC)
    known = read_checked(folder, 1, "127.0.0.1", now)
    assert read_checked(folder, 1, "127.0.0.1", now, known) is known
    with pytest.raises(CertificateUnusable, match="is valid from"):
        read_checked(folder, 1, "127.0.0.1", now + 2 * YEAR, known)


def test_a_key_that_the_node_may_not_read_is_not_to_be_made_anew(pki: Pki) -> None:
    folder, denied = pki.node(1), PermissionError(13, "Permission denied", "tls.key")  # root may read anything
    with patch.object(Path, "open", side_effect=denied), pytest.raises(CertificateUnusable, match="user read it"):
        check(folder)
