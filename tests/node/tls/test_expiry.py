"""No certificate of a client or a CA ends unannounced, and one command renews them."""

import asyncio
import random
import shutil
import ssl
from datetime import UTC, datetime, timedelta

import pytest

from quorumlog.cli.main import main
from quorumlog.node.broker.core.resources.request_memory import MemoryPool
from quorumlog.node.clock import ManualClock, SystemClock
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.runtime.tls_reload import TlsReloader
from quorumlog.node.tls import in_use
from quorumlog.node.tls.checking import read_checked
from quorumlog.node.tls.expiry import DEVICES_NAMED_MAX, PROGRAMS_NAMED_MAX, client_ends, client_findings
from quorumlog.node.tls.in_use import NAMES_MAX, CertificatesInUse, CertificateUse, ClientCertificate, ClientPool
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.examine import examine
from tests.harness.ports import free_ports
from tests.node.tls.pki import ANY_PORT, YEAR, Pki, running

DAY = timedelta(days=1)
NOW = datetime(2030, 1, 1, tzinfo=UTC)


def use(name, days_left, protocol="grpc", issuer="ours", lifetime=YEAR, at=NOW):
    """The use, at the time `at`, of a client's certificate that ends `days_left` days after NOW."""
    ends = NOW + days_left * DAY
    return CertificateUse(ClientCertificate(ClientPool(protocol, issuer), name, ends - lifetime, ends), at, "10.0.0.9")


def reloader(folder):
    """The `TlsReloader` of a node with this TLS folder, and its manual clock, which starts at the real time."""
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
            # The warning begins 30 days before the end.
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
    assert 28 < float(line.split()[-1]) / DAY.total_seconds() <= 29
    assert "quorumlog_tls_authority_remaining_seconds{" in page


def test_a_certificate_is_forgotten_a_week_after_its_last_connection(pki):
    tls, clock = reloader(pki.node(1))
    connections = MemoryPool(1 << 20)  # a connection is known by its memory account
    der = ssl.PEM_cert_to_DER_cert((pki.client("till", 40 * DAY) / "tls.crt").read_text())
    unparsable = der[:-9]  # must be ignored
    tls.transport.on_client_certificate(connections.open("10.0.0.9:1").account, "grpc", der)
    tls.transport.on_client_certificate(connections.open("10.0.0.9:2").account, "grpc", unparsable)
    began = clock.now()

    def findings_on_day(day):
        clock.advance(began + day * DAY.total_seconds() - clock.now())
        asyncio.run(tls.clients.sweep(connections))
        return [(one.code, one.severity) for one in tls.findings()]

    assert findings_on_day(9) == [], "31 days are left"
    assert findings_on_day(35) == [("CLIENT_CERTIFICATE_EXPIRING", pb.WARNING)], "5 days are left"
    connections.accounts.clear()  # all connections close
    assert findings_on_day(41) == [("CLIENT_CERTIFICATE_EXPIRED", pb.PROBLEM)], "unused for 6 days"
    assert findings_on_day(43) == [], "unused for 8 days"
    assert tls.times_left().recorded_names == 0


@pytest.mark.slow
@pytest.mark.parametrize(("protocol", "issuer"), [("mqtt", "ours"), ("grpc", "devices")])
def test_a_fleet_neither_fills_the_memory_nor_hides_a_program(protocol, issuer):
    """The devices differ in protocol or issuer from two programs, which connect before and after them."""
    record = CertificatesInUse()
    record.note(use("before", 20))
    for number in range(2 * NAMES_MAX):
        record.note(use(f"device-{number}", 1 + number / NAMES_MAX, protocol, issuer))
    record.note(use("after", 25))
    assert record.name_count == NAMES_MAX
    assert {"client before", "client after", "client device-0"} <= {one.subject for one in client_findings(record, NOW)}
    names = [one.name for one in client_ends(record)]
    other_entries = {"before", "after", None}  # None is the one entry for all devices that are not named
    assert other_entries <= set(names)
    named_devices = DEVICES_NAMED_MAX if protocol == "mqtt" else PROGRAMS_NAMED_MAX
    assert len(names) == len(list(client_findings(record, NOW))) == len(other_entries) + named_devices


def test_short_lived_certificates_are_a_warning_only_if_their_renewal_is_late():
    record = CertificatesInUse()
    for day in range(-20, 2):
        record.note(use("daily", day, lifetime=DAY))
    assert [one.severity for one in client_findings(record, NOW)] == [pb.INFO]
    late = NOW + 0.8 * DAY  # less than WARNING_SHARE of the newest certificate's life is left
    assert [one.severity for one in client_findings(record, late)] == [pb.WARNING]


@pytest.mark.parametrize("seed", range(5))
def test_the_record_stays_ordered_and_bounded(seed, monkeypatch):
    monkeypatch.setattr(in_use, "NAMES_MAX", 12)
    rng = random.Random(seed)
    record = CertificatesInUse()
    for step in range(1000):
        now = NOW + step * DAY / 10
        name = str(rng.randrange(8))
        record.note(use(name, days_left=rng.randrange(9), protocol=rng.choice(["grpc", "mqtt"]), at=now))
        record.forget_unused(now + rng.randrange(9) * DAY)
        pools = [list(record.clients_of(pool)) for pool in record.pools]
        assert sum(map(len, pools)) == record.name_count <= 12
        for clients in pools:
            assert clients == sorted(clients, key=lambda uses: uses[0].certificate.ends)
            assert all(1 <= len(uses) <= in_use.CERTIFICATES_PER_NAME_MAX for uses in clients)


@pytest.mark.slow
def test_an_ending_authority_is_named_and_renewed_with_all_that_it_has_issued(tmp_path):
    def finding_codes(node_folder):
        tls, _clock = reloader(node_folder)
        return [one.code for one in tls.findings()]

    aged = Pki(tmp_path / "pki", ago=3640 * DAY)  # ten days of its ten years are left
    node = aged.node(1, lifetime=3650 * DAY)
    client = aged.client("till", lifetime=3650 * DAY)
    old_node = shutil.copytree(node, tmp_path / "node-before")
    old_client = shutil.copytree(client, tmp_path / "client-before")
    assert "AUTHORITY_EXPIRING" in finding_codes(node)

    assert main(["cert", str(aged.folder), "--renew"]) == 0  # renews `node` and `client` in place
    assert finding_codes(node) == []
    assert read_checked(node, 1, "127.0.0.1", datetime.now(UTC) + 300 * DAY)

    async def doctors_codes(node_folder, client_folder):
        address = f"127.0.0.1:{free_ports(1)[0]}"
        async with running(1, tmp_path / "data", tls=node_folder, client_address=address):
            return [one.code for one in (await examine(address, client_folder)).answers[address].findings]

    async def check():
        # Old and renewed folders still trust each other.
        assert "CLIENT_CERTIFICATE_EXPIRING" in await doctors_codes(node, old_client)
        assert "CLIENT_CERTIFICATE_EXPIRING" not in await doctors_codes(old_node, client)

    asyncio.run(check())


def test_a_renewal_creates_no_authority(tmp_path):
    assert main(["cert", str(tmp_path / "typo"), "--renew"]) == 1
    assert not (tmp_path / "typo").exists()
