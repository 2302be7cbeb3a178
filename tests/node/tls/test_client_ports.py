"""The client ports with a company's certificates, while the nodes keep a CA of their own."""

import asyncio
import shutil
import ssl

import pytest

import quorumlog
from quorumlog.chaos.sim.clients.kafka.client import request
from quorumlog.tools.diagnosis.examine import examine, judge
from tests.harness.ports import free_ports
from tests.harness.programs import Program
from tests.harness.waiting import until
from tests.node.security.callers import connect_from, http_status
from tests.node.tls.company import Company
from tests.node.tls.pki import Pki, running

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PROXY = "127.0.0.9"
GREETINGS = {"kafka": request("ApiVersions", 0, 1), "amqp": b"AMQP\0\0\x09\x01"}


def context_of(folder):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(folder / "ca.crt")
    context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    return context


def admitted_at(node, folder):
    """For each client port, whether a new connection is served. Kafka and AMQP are reached as through a proxy."""

    def by_tcp(listener):
        with connect_from(PROXY, node.address(f"{listener}_address"), b"PROXY UNKNOWN\r\n") as plain:
            try:
                with context_of(folder).wrap_socket(plain, server_hostname="127.0.0.1") as secure:
                    secure.sendall(GREETINGS[listener])
                    return bool(secure.recv(1))
            except OSError:
                return False

    def by_grpc(listener):
        try:
            return bool(asyncio.run(examine(node.address(f"{listener}_address"), folder)).answers)
        except quorumlog.AuthenticationFailed:
            return False

    return [*map(by_tcp, GREETINGS), *map(by_grpc, ("client", "client_external"))]


def test_the_client_ports_have_their_own_ca_and_change_it_while_in_use(make_cluster, tmp_path):
    cluster, internal = make_cluster(2), Pki(tmp_path / "internal")
    old, new = Company(tmp_path / "old"), Company(tmp_path / "new")
    served, own = old.server("127.0.0.1"), old.client("billing")
    for node in cluster.processes:
        ports = zip(("client_external", "kafka", "amqp", "console"), free_ports(4), strict=True)
        node.configure(
            tls=internal.node(node.node_id, "internal"),
            tls_client_ports=served,
            peers=[one.peer_address for one in cluster.processes],
            kafka_advertised="kafka.example.org:9092",
            trusted_proxies=[PROXY],
            proxy_protocol=list(GREETINGS),
            **{f"{name}_address": f"127.0.0.1:{port}" for name, port in ports},
        )
    cluster.start()
    Program(node.client_address).run("cluster", "init", "--expect", 2, "--timeout", 60, "--tls", own)
    strangers = internal.client(), old.client("former")
    for folder in strangers:
        (folder / "ca.crt").write_bytes(old.root + new.root)

    def missing_names():
        return [one for one in judge(asyncio.run(examine(cluster.bootstrap, own))) if "kafka.example" in one.message]

    def trust(authorities):
        for folder in own, served:
            (folder / "next").write_bytes(authorities)
            (folder / "next").replace(folder / "ca.crt")

    def reissue():
        for source, target in (new.server("127.0.0.1", "kafka.example.org"), served), (new.client("billing"), own):
            for name in "tls.key", "tls.crt":
                shutil.copy(source / name, target)

    with quorumlog.connect(cluster.bootstrap, tls=own) as client, client.producer() as producer:
        client.topics.create("orders", partitions=2)
        client.users.create("admin", "secret")
        assert missing_names()
        steps = lambda: None, lambda: trust(old.root + new.root), reissue, lambda: trust(new.root)
        for done, step in enumerate(steps):
            step()
            until(lambda done=done: cluster.logs().count("reloaded its TLS files") == 2 * done)
            assert admitted_at(node, own) == [True] * 4
            for partition in 0, 1:
                visit = "POST /api/topics/orders/records", "admin:secret", {"value": "x", "partition": partition}
                assert http_status(node.address("console_address"), *visit, tls=context_of(own)) == 200
                assert producer.send("orders", b"y", partition=partition).result().offset == 2 * done + 1
            assert client.acls.whoami() == "billing"
    assert not missing_names()
    assert [admitted_at(node, folder) for folder in strangers] == [[False] * 4] * 2


def test_a_public_certificate_needs_no_trust_bundle(tmp_path):
    async def story():
        external = f"127.0.0.1:{free_ports(1)[0]}"
        settings = {"tls_client_ports": served, "tls_client_certificates": False, "client_external_address": external}
        settings["login_required"] = False
        async with running(
            1, tmp_path / "data", tls=Pki(tmp_path / "internal").node(1, "localhost"), **settings
        ) as node:
            for address in node.identify().client_address, external:
                assert (await examine(address.replace("127.0.0.1", "localhost"), tmp_path)).answers

    served = Company(tmp_path / "public").server("localhost")
    (served / "ca.crt").rename(tmp_path / "ca.crt")
    asyncio.run(story())
