"""Logins, permissions and quotas in the console of a cluster with mutual TLS."""

import asyncio
import re
import shutil
import socket
import ssl
from functools import partial

import pytest

import quorumlog.aio
from quorumlog.cli.main import main
from quorumlog.common.acls import Acl
from quorumlog.console.routes import API, PAGES
from quorumlog.proto.client_pb2 import WhoAmIRequest
from tests.console.web import Http
from tests.harness.cluster import Cluster
from tests.harness.ports import free_ports
from tests.harness.programs import Program
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def site(tmp_path):
    """Two nodes, of which the first has a console."""
    cluster, pki = Cluster(2, folder=tmp_path, bare=True), tmp_path / "pki"
    address, management = (f"127.0.0.1:{port}" for port in free_ports(2))
    Program(cluster.bootstrap).run("cert", pki, "--node=1=127.0.0.1", "--node=2=127.0.0.1", "--client=operator")
    cluster.node(1).configure(
        tls=pki / "node-1", console_address=address, management_address=management, console_hosts=["Console.example"]
    )
    cluster.node(2).configure(tls=pki / "node-2")
    try:
        cluster.start()
        for node in cluster.processes:
            quorumlog.connect(node.client_address, tls=pki / "client-operator").close()
        with quorumlog.connect(cluster.bootstrap, tls=pki / "client-operator") as client:
            client.cluster.init({node.node_id: node.peer_address for node in cluster.processes})
            yield cluster, client, address, management, pki
        assert "Traceback" not in cluster.node(1).output()
        assert "s3cret" not in cluster.node(1).output()
    finally:
        cluster.clean_up()


def has_permissions_on(node, pki):
    async def ask():
        async with quorumlog.aio.connect(node.client_address, tls=pki / "client-operator") as client:
            return await client._cluster.ask(
                node.client_address, lambda to, t: to.security.WhoAmI(WhoAmIRequest(), timeout=t), 30
            )

    return asyncio.run(ask()).enabled


def check_health_over_tls(http):
    for check, status in {
        "certificate-expiration/1/weeks": 200,
        "certificate-expiration/99/years": 503,
        "protocol-listener/https": 200,
        "ready-to-serve-clients": 503,  # it has no AMQP port
    }.items():
        http(f"GET /api/health/checks/{check}", status=status)


def check_failed_handshakes_are_found(admin, management):
    socket.create_connection(management.split(":")).close()  # a load balancer's check is no refusal
    for refused in Http(management), Http(admin.address, tls=ssl.create_default_context()):
        with pytest.raises(OSError):  # noqa: PT011 # a reset or a TLS error
            refused("GET /api/whoami")

    def found():
        return set(re.findall(r"127.0.0.1: (\w+) connect got TLS_FAILED once", str(admin("GET /api/overview"))))

    until(lambda: found() == {"console", "management"}, "both refusals")


def check_schemas_need_their_topic(cluster, client, pki, admin, team):
    (path := pki.parent / "pay.avsc").write_text('{"type": "enum", "name": "Pay", "symbols": ["classified"]}')
    options = ["-b", cluster.bootstrap, "--tls", str(pki / "client-operator")]
    assert main(["schema", "register", "pay", str(path), *options]) == 0
    client.topics.create("team.typed", partitions=1, replicas=1)
    team("POST /api/topics/team.typed/records", {"value": "\0\0\0\0\1\0"})
    for request in "GET /schemas/pay", "GET /api/topics/team.typed/records":
        assert "classified" in str(admin(request))  # now the console has the schema in memory
        assert "classified" not in str(team(request, status=None))
    team("GET /schemas", status=403)
    assert '/schemas">' not in team("GET /topics/team.typed")


def test_every_request_acts_as_its_own_user(site):
    cluster, client, address, management, pki = site
    tls = ssl.create_default_context(cafile=pki / "authority/ca.crt")
    anonymous, admin, team = (Http(address, login, tls) for login in (None, "admin:s3cret", "team:s3cret"))
    for name in ("team.orders", "payroll"):
        client.topics.create(name, partitions=2, replicas=1)

    # Even without users and permissions, nobody gets to use the node's certificate.
    for endpoint in (*API, *PAGES):
        anonymous(f"{endpoint.method} {re.sub('{.*?}', '1', endpoint.path)}", status=401)
    Http(address, "node-1:s3cret", tls)("GET /api/topics", status=401)
    anonymous("GET /api/topics", status=401, headers={"Authorization": "Basic %"})
    for login in None, "guest:guest":
        Http(management, login, tls)("GET /api/queues", status=401)

    client.queues.create("team.jobs")
    client.queues.create("team.mails", dead_letters="failed")
    client.groups.reset("team.billing", "team.orders", to="earliest")
    client.groups.reset("payroll", "payroll", to="earliest")
    for user in ("admin", "team"):
        client.users.create(user, "s3cret")
    client.acls.add(Acl.for_role("admin", "admin", name="*"))
    client.acls.add(acl for role in ("reader", "writer") for acl in Acl.for_role("team", role, None, "team.", True))
    client.acls.enable("operator")
    for node in cluster.processes:  # a follower applies it a moment later
        until(partial(has_permissions_on, node, pki), "permissions are on")

    check_health_over_tls(Http(management, "team:s3cret", tls))
    check_failed_handshakes_are_found(admin, management)
    assert "certificate" in admin("POST /api/users", {"name": "newcomer", "password": "s3cret"})["warnings"][0]
    nodes = admin("GET /api/overview", headers={"Host": "console.example"})["nodes"]
    assert [node["state"] for node in nodes] == ["member", "member"]
    for partition in (0, 1):  # one on each node
        record = {"value": "x", "partition": partition}
        team("POST /api/topics/team.orders/records", record)
        team("POST /api/topics/payroll/records", record, 403)
    assert len(team("GET /api/topics/team.orders/records")["records"]) == 2
    for path in (
        "/topics",
        "/groups",
        "/queues",
        "/groups/team.billing",
        "/queues/team.jobs",
        "/topics/team.orders/partitions",
        "/topics/team.orders/consumers",
    ):
        assert "team." in (page := team(f"GET {path}"))
        assert "payroll" not in page
    dead = {one["name"]: one["dead"] for one in team("GET /api/queues")["queues"]["items"]}
    assert dead == {"team.jobs": 0, "team.mails": None}
    assert team("GET /api/queues/team.mails")["dead"] is None
    team("GET /queues/team.mails?tab=details")
    team("GET /schedules")
    assert not re.search(r"\badmin\b", team("GET /users") + team("GET /connections"))
    team("GET /", status=307)
    check_schemas_need_their_topic(cluster, client, pki, admin, team)
    for request in (
        "GET /cluster",
        "GET /acls",
        "GET /topics/payroll/partitions",
        "GET /api/topics/payroll/delayed",
        "GET /api/overview",
        "GET /api/topics/payroll/records",
        "DELETE /api/topics/team.orders",
        "POST /api/nodes/2/drain",
    ):
        team(request, status=403)

    tool = Http(management, "admin:s3cret", tls)
    assert {"name": "team.jobs"} in tool("GET /api/queues?columns=name")
    Http(management, "team:s3cret", tls)("GET /api/nodes", status=401)
    # A browser adds a login that it remembers to the requests of other sites, too.
    for foreign in {"Origin": "null"}, {"Origin": f"https://{address}"}, {"Sec-Fetch-Site": "same-site"}:
        for request in "GET /api/definitions", "GET /%61pi/definitions", "POST /api/queues/%2F/team.jobs/get":
            tool(request, status=403, headers=foreign)
    tool("POST /api/definitions", {}, 415, {"Origin": f"https://{management}", "Content-Type": "text/plain"})

    client.quotas.set("team", fetch_bytes=1000)
    team("POST /api/topics/team.orders/records", {"value": "x" * 500_000, "partition": 0})
    fetch = "GET /api/topics/team.orders/records?partition=0"
    until(lambda: "quota" in str(team(fetch, status=None)), "the quota is used up")
    assert team.status == 429
    assert int(team.headers["Retry-After"]) >= 1
    assert len(admin(fetch)["records"]) == 2

    anonymous("POST /api/session", {"user": "team", "password": "s3cret"})
    cookie, *attributes = anonymous.headers["Set-Cookie"].split("; ")
    assert {"HttpOnly", "Secure", "SameSite=strict"} <= set(attributes)
    anonymous("GET /api/topics", headers={"Cookie": cookie})
    client.users.set_password("team", "another")
    until(lambda: team("GET /api/topics", status=None) and team.status == 401, "the old password ends")
    anonymous("GET /api/topics", status=401, headers={"Cookie": cookie})

    served = ssl.get_server_certificate(address.split(":"))
    shutil.rmtree(pki / "node-1")
    Program("").run("cert", pki, "--node=1=127.0.0.1")
    assert served != ssl.get_server_certificate(address.split(":")) == (pki / "node-1/tls.crt").read_text()
