"""Certificates of the cluster's CA and of a device maker's, and passwords, on one port of a real node."""

import asyncio
import codecs
import socket
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

import quorumlog
from quorumlog.aio.http2.channel import Channel
from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import CertificateUnusable, ConfigError
from quorumlog.node.tls import issuing
from quorumlog.node.tls.command import AUTHORITY_FOLDER
from quorumlog.node.tls.device_ca import read_device_ca
from quorumlog.proto.client_pb2 import WhoAmIRequest
from quorumlog.proto.client_pb2_grpc import SecurityStub
from tests.harness.ports import free_ports
from tests.harness.programs import Program
from tests.harness.waiting import WAIT, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

LOGIN = b"app", b"long enough secret"

# Whole packets of MQTT 3.1.1.
CONNACK_ACCEPTED = b"\x20\2\0\0"
PINGREQ = b"\xc0\0"
PINGRESP = b"\xd0\0"
PUBACK_FOR_ID_1 = b"\x40\2\0\1"


def issue(folder, *names, subject=None, into=None):
    """Make a CA in `folder` unless it has one, and return the path of its certificate, whose name may be `subject`.

    Each client in `names` gets a folder of its own, in `into` or else in `folder`.
    """
    now = datetime.now(UTC)
    authority = issuing.Authority(folder, now)
    if subject is not None:
        certificate = issuing._self_signed(authority._key, now, subject)
        (folder / "ca.crt").write_bytes(issuing._pem(certificate))
        authority = issuing.Authority(folder, now)
    for name in names:
        authority.issue_to_client((into or folder) / name, name, timedelta(days=365))
    return folder / "ca.crt"


class Site:
    """A node with TLS, and the user `app`. A `certificate` is one of these folders:

    - client-admin, client-d1 and device:d7, from the cluster's CA;
    - maker/d7, maker/admin and maker/*, from a device maker's CA;
    - stranger/d8, from a third CA.

    The node trusts only the cluster's CA, unless the settings say otherwise.
    """

    def __init__(self, cluster, folder, **settings):
        self.cluster = cluster
        self.folder = folder
        self.port = free_ports(1)[0]
        self.program = Program(cluster.bootstrap)
        self.program.run("cert", folder, "--node=1=127.0.0.1", "--client=admin", "--client=d1")
        issue(folder / AUTHORITY_FOLDER, "device:d7", into=folder)
        self.program.environment["QUORUMLOG_CLIENT_TLS"] = str(folder / "client-admin")
        own = x509.load_pem_x509_certificate((folder / "client-d1/ca.crt").read_bytes())
        issue(folder / "maker", "d7", "admin", "*", subject=own.subject)  # only its key tells it from the cluster's CA
        issue(folder / "stranger", "d8")
        cluster.node(1).configure(tls=folder / "node-1", mqtt_address=f"127.0.0.1:{self.port}", **settings)
        cluster.start()
        self.program.run("cluster", "init", "--expect", 1, "--timeout", 60)
        with self.client("client-admin") as admin:
            admin.users.create(*(one.decode() for one in LOGIN))

    def client(self, certificate):
        return quorumlog.connect(self.cluster.bootstrap, tls=self.folder / certificate)

    def allow(self, *rules):
        """Let each (principal, MQTT topic) write, and turn permissions on."""
        for principal, topic in rules:
            self.program.run("acl", "add", principal, "--role", "writer", "--mqtt-topic", topic)
        self.program.run("acl", "enable", "--admin", "admin", "--certificate")

    def context(self, certificate=None):
        context = ssl.create_default_context(cafile=self.folder / "client-d1/ca.crt")
        if certificate is not None:
            context.load_cert_chain(self.folder / certificate / "tls.crt", self.folder / certificate / "tls.key")
        return context

    def open(self, context, **options):
        plain = socket.create_connection(("127.0.0.1", self.port), WAIT)
        return context.wrap_socket(plain, server_hostname="127.0.0.1", **options)

    def may_publish(self, topic, certificate=None, login=()):
        with suppress(ssl.SSLError, ConnectionError), self.open(self.context(certificate)) as connection:
            return publishes(connection, topic, login)
        return False


def connects(connection, client_id=b"", login=()):
    connection.sendall(client_packets.connect(client_id, properties=None, login=login))
    return connection.recv(4) == CONNACK_ACCEPTED


def publishes(connection, topic, login=()):
    """Whether the node accepts both the login and a message to `topic`."""
    if not connects(connection, login=login):
        return False
    connection.sendall(client_packets.publish(topic.encode(), b"x", qos=1, packet_id=1, properties=None))
    return connection.recv(4) == PUBACK_FOR_ID_1


@pytest.mark.parametrize(
    ("settings", "admitted"),
    [
        ({}, ["certificate"]),
        ({"mqtt_client_certificates": "optional"}, ["certificate", "password"]),
        ({"mqtt_client_certificates": "none"}, ["password"]),
    ],
)
def test_the_setting_decides_who_logs_in_even_while_permissions_are_off(make_cluster, tmp_path, settings, admitted):
    site = Site(make_cluster(1), tmp_path, **settings)
    ways = {
        "certificate": {"certificate": "device:d7"},  # an ordinary name, in a cluster without devices
        "password": {"login": LOGIN},
        "nothing": {},
        "guest": {"login": (b"guest", b"guest")},
        "wrong password": {"login": (LOGIN[0], b"wrong")},
        "maker": {"certificate": "maker/d7"},
    }
    assert [name for name, way in ways.items() if site.may_publish("a", **way)] == admitted


def test_a_makers_ca_gives_only_the_rights_of_devices_and_only_on_this_port(make_cluster, tmp_path):
    bundle = tmp_path / "maker/ca.crt"
    site = Site(make_cluster(1), tmp_path, mqtt_client_certificates="optional", mqtt_client_ca=bundle)
    assert not site.may_publish("devices/d7", "maker/d7")  # permissions are off
    site.allow(("*", "people/{user}"), ("*", "public"), ("device:*", "devices/{user}"))
    assert site.may_publish("devices/d7", "maker/d7")
    assert site.may_publish("people/d1", "client-d1")
    assert site.may_publish("people/app", login=LOGIN)
    for topic, certificate in [
        ("public", "maker/d7"),  # rules for * are not for devices
        ("devices/d1", "maker/d7"),  # another device's topic
        ("public", "maker/admin"),  # a device with the admin's name
        ("devices/*", "maker/*"),  # a device with a wildcard as its name
        ("devices/d1", "client-d1"),  # rules for devices are not for others
        ("devices/d7", "device:d7"),  # the cluster's CA cannot name a device
        ("public", "device:d7"),  # and that name is no ordinary user either
        ("devices/d8", "stranger/d8"),  # an untrusted CA
    ]:
        assert not site.may_publish(topic, certificate), (topic, certificate)

    for version in ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3:  # resuming must not make a device a person
        context = site.context("maker/admin")
        session = None
        context.maximum_version = version
        for topic in "devices/admin", "devices/admin", "public":
            with site.open(context, session=session) as connection:
                assert publishes(connection, topic) == (topic != "public")
                session = connection.session

    # Neither gets in on the native port, even if it trusts the node.
    (tmp_path / "maker/admin/ca.crt").write_bytes((tmp_path / "client-d1/ca.crt").read_bytes())
    for certificate in "maker/admin", "device:d7":
        with pytest.raises(quorumlog.QuorumlogError), site.client(certificate) as client:
            client.topics.list(timeout=1)

    check_a_second_makers_namesake_is_another_device(site, bundle)
    check_a_denied_device_is_shut_out(site)
    check_an_expired_certificate_resumes_no_session(site)


def check_a_second_makers_namesake_is_another_device(site, bundle):
    bundle.write_bytes(bundle.read_bytes() + b"# maker: acme\n" + issue(site.folder / "stranger", "d7").read_bytes())
    site.allow(("device-acme:*", "acme/{user}"))
    until(lambda: site.may_publish("acme/d8", "stranger/d8"), "the file is reloaded")
    assert not site.may_publish("devices/d7", "stranger/d7")
    assert not site.may_publish("acme/d7", "maker/d7")
    with site.open(site.context("maker/d7")) as first, site.open(site.context("stranger/d7")) as second:
        assert connects(first, b"d7")
        assert connects(second, b"d7")
        first.sendall(PINGREQ)
        assert first.recv(2) == PINGRESP


def check_a_denied_device_is_shut_out(site):
    with site.open(site.context("maker/d7")) as connection:
        assert connects(connection, b"d7")
        site.program.run("acl", "add", "device:d7", "--operation=all", "--mqtt-topic=*", "--deny")
        assert connection.recv(1) == b""
    with site.open(site.context("maker/d7")) as connection:
        assert not connects(connection, b"another")
    assert site.may_publish("acme/d7", "stranger/d7")


class ResumingContext(ssl.SSLContext):
    """Each connection offers the session of the one before."""

    last = None

    def wrap_bio(self, *arguments, **options):
        self.last = super().wrap_bio(*arguments, **options, session=self.last and self.last.session)
        return self.last


def check_an_expired_certificate_resumes_no_session(site):
    now = datetime.now(UTC)
    lifetime = timedelta(seconds=6)
    for authority, name in ("maker", "brief-device"), (AUTHORITY_FOLDER, "brief-client"):
        issuing.Authority(site.folder / authority, now).issue_to_client(site.folder / name, "brief", lifetime)
    context = site.context("brief-device")
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    resuming = ResumingContext(ssl.PROTOCOL_TLS_CLIENT)
    resuming.load_verify_locations(site.folder / "brief-client/ca.crt")
    resuming.load_cert_chain(site.folder / "brief-client/tls.crt", site.folder / "brief-client/tls.key")
    resuming.set_alpn_protocols(["h2"])

    async def ask():
        channel = Channel(site.cluster.bootstrap, resuming, 1 << 20)
        try:
            return await SecurityStub(channel).WhoAmI(WhoAmIRequest(), timeout=WAIT)
        finally:
            await channel.close()

    def client_connects():
        with suppress(grpc.RpcError):
            return asyncio.run(ask()).principal == "brief"
        return False

    # A node forgets a session of TLS 1.2 when one of its connections ends, so these stay open.
    with site.open(context) as first, site.open(context, session=first.session) as second:
        assert second.session_reused
        assert [connects(first, b"1"), connects(second, b"2"), client_connects(), client_connects()] == [True] * 4
        until(lambda: datetime.now(UTC) > now + lifetime + timedelta(seconds=1), "the certificates have expired")
        with site.open(context, session=first.session) as third, suppress(ssl.SSLError, ConnectionError):
            assert third.session_reused
            assert not connects(third, b"3")
        assert not client_connects()
        assert resuming.last.session_reused


def authority_pem(key, name, issuer_key, issuer_name):
    now = datetime.now(UTC)
    issuer, subject = (x509.Name.from_rfc4514_string(f"CN={one}") for one in (issuer_name, name))
    draft = x509.CertificateBuilder(issuer, subject, key.public_key(), 1, now, now + timedelta(days=1))
    return issuing._pem(draft.add_extension(x509.BasicConstraints(True, None), True).sign(issuer_key, hashes.SHA256()))


def test_unrelated_authorities_need_their_makers_names(tmp_path):
    first, second = (issue(tmp_path / name).read_bytes() for name in ("first", "second"))

    def prefixes(content):
        (path := tmp_path / "saved").write_bytes(content)
        found = read_device_ca(path, b"")
        path.write_bytes(found.pem)  # as a set-up folder stores it
        assert read_device_ca(path, b"") == found
        return sorted(one.prefix for one in found.authorities)

    assert prefixes(first + first) == ["device:"]
    assert prefixes(codecs.BOM_UTF8 + b"# maker:\r\n" + first + b"# maker:\r\n" + second) == ["device:"] * 2
    assert prefixes(b"# maker: acme\n" + first + b"# maker: acme\n" + second) == ["device-acme:"] * 2
    two = first.strip() + b"#Maker: acme \n" + second
    for content in two, two.replace(b"\n", b"\r"), two.replace(b"\n", b"\n    "), two.decode().encode("utf-16"):
        assert prefixes(content) == ["device-acme:", "device:"]

    old, new, line = (ec.generate_private_key(ec.SECP256R1()) for _ in range(3))
    old_root = authority_pem(old, "old", old, "old")
    new_root = authority_pem(new, "new", new, "new")
    intermediate = authority_pem(line, "line", new, "new")
    link = authority_pem(new, "new", old, "old")
    assert prefixes(intermediate + new_root) == ["device:"] * 2
    assert prefixes(intermediate + old_root + new_root + link) == ["device:"] * 4
    for content, cause in [
        (first + second, "unrelated"),
        (b"# maker: acme\n" + first + second, "unrelated"),
        (b"# maker: acme\n" + first + b"# maker zeta\n" + second, "unrelated"),
        (link + authority_pem(old, "old", new, "new") + first, "unrelated"),
        (first + second[:-60], "truncated"),
        (b"# maker: a:b\n" + first, "lower-case"),
        (first + b"# maker: acme\n", "no certificate"),
        (first + b"# maker: acme\n" + first, "two makers"),
    ]:
        with pytest.raises(CertificateUnusable, match=cause):
            prefixes(content)


def test_the_file_may_be_saved_in_any_usual_way_or_is_refused_with_its_cause(tmp_path):
    pem = issue(tmp_path / "maker").read_bytes()
    own = issue(tmp_path / "own").read_bytes()  # the cluster's CA
    path = tmp_path / "saved"

    def read(content):
        path.write_bytes(content)
        return read_device_ca(path, own).authorities

    saved_on_windows = codecs.BOM_UTF8 + pem.replace(b"\n", b"\r\n")
    with_a_comment = "Müller\n".encode() + pem.strip()
    assert read(saved_on_windows) == read(with_a_comment) == read(pem)
    ((der, _),) = read(pem)
    for content, cause in (b"", "PEM"), (der, "DER"), (pem + own, "every port"), (pem * 3000, "bytes"):
        with pytest.raises(CertificateUnusable, match=cause):
            read(content)


@pytest.mark.parametrize(
    "settings",
    [
        {"mqtt_client_certificates": "required"},
        {"mqtt_client_ca": "ca.crt"},
        {"mqtt_client_ca": "ca.crt", "tls": "tls", "tls_client_certificates": False},
    ],
)
def test_a_setting_that_would_have_no_effect_is_refused(tmp_path, settings):
    without_effect = next(iter(settings))  # the first of them
    with pytest.raises(ConfigError, match=without_effect):
        NodeConfig(1, tmp_path, "127.0.0.1:1", "127.0.0.1:2", **settings)
