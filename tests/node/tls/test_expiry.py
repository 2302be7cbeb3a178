"""No certificate of a client or a CA ends unannounced, and one command renews them."""

import asyncio
import random
import shutil
import ssl
from datetime import UTC, datetime, timedelta

import pytest

from quorumlog.cli.main import main
from quorumlog.diagnosis.examine import examine
from quorumlog.node.broker.core.resources.request_memory import MemoryPool
from quorumlog.node.clock import ManualClock, SystemClock
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.runtime.tls_reload import TlsReloader
from quorumlog.node.tls import in_use
from quorumlog.node.tls.checking import read_checked
from quorumlog.node.tls.expiry import DEVICES_NAMED_MAX, client_ends, client_findings
from quorumlog.node.tls.in_use import NAMES_MAX, CertificatesInUse, CertificateUse, ClientCertificate, ClientPool
from quorumlog.proto import client_pb2 as pb
from tests.harness.ports import free_ports
from tests.node.tls.pki import ANY_PORT, YEAR, Pki, running

DAY = timedelta(days=1)
NOW = datetime(2030, 1, 1, tzinfo=UTC)


def use(name, days_left, protocol="grpc", issuer="ours", lifetime=YEAR, at=NOW):
    ends = NOW + days_left * DAY
    return CertificateUse(ClientCertificate(ClientPool(protocol, issuer), name, ends - lifetime, ends), at, "10.0.0.9")


def reloader(folder):
    clock = ManualClock(wall_ms=SystemClock().wall_ms())
    return TlsReloader(NodeConfig(1, folder, ANY_PORT, ANY_PORT, tls=folder), clock), clock


def test_every_port_reports_its_clients_to_doctor_and_the_metrics(pki, tmp_path):
    ports = dict(zip(("client", "kafka", "amqp", "mqtt", "http"), free_ports(5), strict=True))
    addresses = {f"{name}_address": f"127.0.0.1:{port}" for name, port in ports.items()}

    async def connect(protocol):
        folder = pki.client(f"over-{protocol}", 29 * DAY)
        context = ssl.create_default_context(cafile=folder / "ca.crt")
        context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
        reader, writer = await asyncio.open_connection("127.0.0.1", ports[protocol], ssl=context)
        writer.write(b"\xff" * 16)  # the node closes the connection, and so has finished the handshake
        await reader.read()
        writer.close()

    async def check():
        async with running(1, tmp_path / "data", tls=pki.node(1), **addresses):
            for protocol in "kafka", "amqp", "mqtt":
                await connect(protocol)
            await examine(addresses["client_address"], pki.client("over-grpc", 29 * DAY))
            await examine(addresses["client_address"], pki.client("over-grpc"))  # another instance is renewed
            found = await examine(addresses["client_address"], pki.client("young", 31 * DAY))
            reader, writer = await asyncio.open_connection("127.0.0.1", ports["http"])
            writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
            page = await reader.read()
            writer.close()
            return found.answers[addresses["client_address"]].findings, page.decode()

    findings, page = asyncio.run(check())
    warned = {
        one.subject for one in findings if one.code == "CLIENT_CERTIFICATE_EXPIRING" and one.severity == pb.WARNING
    }
    assert warned == {f"client over-{protocol}" for protocol in ("grpc", "kafka", "amqp", "mqtt")}
    (line,) = (one for one in page.splitlines() if 'client="over-grpc"' in one)
    assert line.startswith("quorumlog_tls_client_certificate_remaining_seconds")
    assert 28 < float(line.split()[-1]) / 86400 <= 29
    assert "quorumlog_tls_authority_remaining_seconds{" in page


def test_a_certificate_is_forgotten_a_week_after_its_last_connection(pki):
    tls, clock = reloader(pki.node(1))
    connections = MemoryPool(1 << 20)
    der = ssl.PEM_cert_to_DER_cert((pki.client("till", 40 * DAY) / "tls.crt").read_text())
    tls.transport.on_client_certificate(connections.open("10.0.0.9:1").account, "grpc", der)
    tls.transport.on_client_certificate(connections.open("10.0.0.9:2").account, "grpc", der[:-9])

    def codes_after(days):
        clock.advance(days * DAY.total_seconds())
        asyncio.run(tls.clients.sweep(connections))
        return [(one.code, one.severity) for one in tls.findings()]

    assert codes_after(9) == []
    assert codes_after(26) == [("CLIENT_CERTIFICATE_EXPIRING", pb.WARNING)]
    connections.accounts.clear()
    assert codes_after(6) == [("CLIENT_CERTIFICATE_EXPIRED", pb.PROBLEM)]
    assert codes_after(2) == []
    assert tls.times_left().recorded_names == 0


@pytest.mark.parametrize(("protocol", "issuer"), [("mqtt", "ours"), ("grpc", "devices")])
def test_a_fleet_neither_fills_the_memory_nor_hides_a_program(protocol, issuer):
    record = CertificatesInUse()
    record.note(use("before", 20))
    for number in range(2 * NAMES_MAX):
        record.note(use(f"device-{number}", 1 + number / NAMES_MAX, protocol, issuer))
    record.note(use("after", 25))
    assert record.name_count == NAMES_MAX
    assert {"client before", "client after", "client device-0"} <= {one.subject for one in client_findings(record, NOW)}
    names = [one.name for one in client_ends(record)]
    assert {"before", "after", None} <= set(names)
    assert (
        len(names) == len(list(client_findings(record, NOW))) == 3 + (DEVICES_NAMED_MAX if protocol == "mqtt" else 100)
    )


def test_short_lived_certificates_are_a_warning_only_if_their_renewal_is_late():
    record = CertificatesInUse()
    for day in range(-20, 2):
        record.note(use("hourly", day, lifetime=DAY))
    assert [one.severity for one in client_findings(record, NOW)] == [pb.INFO]
    assert [one.severity for one in client_findings(record, NOW + 0.8 * DAY)] == [pb.WARNING]


@pytest.mark.parametrize("seed", range(5))
def test_the_record_stays_ordered_and_bounded(seed, monkeypatch):
    monkeypatch.setattr(in_use, "NAMES_MAX", 12)
    rng = random.Random(seed)
    record = CertificatesInUse()
    for step in range(1000):
        now = NOW + step * DAY / 10
        record.note(use(str(rng.randrange(8)), rng.randrange(9), rng.choice(["grpc", "mqtt"]), at=now))
        record.forget_unused(now + rng.randrange(9) * DAY)
        pools = [list(record.clients_of(pool)) for pool in record.pools]
        assert sum(map(len, pools)) == record.name_count <= 12
        for clients in pools:
            assert clients == sorted(clients, key=lambda uses: uses[0].certificate.ends)
            assert all(1 <= len(uses) <= in_use.CERTIFICATES_PER_NAME_MAX for uses in clients)


def test_an_ending_authority_is_named_and_renewed_with_all_that_it_has_issued(tmp_path):
    old = Pki(tmp_path / "pki", ago=3640 * DAY)
    node = old.node(1, lifetime=3650 * DAY)
    before = shutil.copytree(node, tmp_path / "node-before")
    client_before = shutil.copytree(old.client("till", 3650 * DAY), tmp_path / "client-before")
    assert "AUTHORITY_EXPIRING" in [one.code for one in reloader(node)[0].findings()]

    assert main(["cert", str(old.folder), "--renew"]) == 0
    assert list(reloader(node)[0].findings()) == []
    assert read_checked(node, 1, "127.0.0.1", datetime.now(UTC) + 300 * DAY)

    async def codes(node_folder, client_folder):
        address = f"127.0.0.1:{free_ports(1)[0]}"
        async with running(1, tmp_path / "data", tls=node_folder, client_address=address):
            return [one.code for one in (await examine(address, client_folder)).answers[address].findings]

    async def check():
        assert "CLIENT_CERTIFICATE_EXPIRING" in await codes(node, client_before)
        assert "CLIENT_CERTIFICATE_EXPIRING" not in await codes(before, old.folder / "client-till")

    asyncio.run(check())


def test_a_renewal_creates_no_authority(tmp_path):
    assert main(["cert", str(tmp_path / "typo"), "--renew"]) == 1
    assert not (tmp_path / "typo").exists()
