"""One node with three issuers: their names, narrower tokens, leavers, and what operators see of them."""

import json
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
from pika.exceptions import ConnectionClosedByBroker

import quorumlog
from tests.console.web import Http, console_address
from tests.harness.collector import get
from tests.harness.forking import run_cli
from tests.harness.ports import free_ports
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.security.callers import audited
from tests.node.security.logins import is_accepted, ports
from tests.node.security.oidc import TokenSite, curve_key
from tests.node.security.site import PASSWORD, acl_of

pytestmark = [pytest.mark.slow, pytest.mark.processes]
PEOPLE, PODS, JOBS = curve_key(), curve_key(), curve_key()


class Documents(BaseHTTPRequestHandler):
    """Below /pods it is as strict as Kubernetes' API server."""

    def do_GET(self):
        url, pods, status = f"http://127.0.0.1:{self.server.server_port}", self.path.startswith("/pods"), 200
        body = {"issuer": "pods" if pods else url, "jwks_uri": f"{url}{'/pods' * pods}/keys"}
        if pods and self.headers["Authorization"] != "Bearer right":
            status = 403
        elif self.path == "/pods/keys" and "application/jwk-set+json" not in self.headers["Accept"]:
            status = 406
        body["keys"] = [(PODS if pods else PEOPLE).jwk]
        self.wfile.write(f"HTTP/1.0 {status} X\r\n\r\n{json.dumps(body)}".encode())


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("issuers")
    (bearer := folder / "token").write_text("right\r\n")
    (keys := folder / "keys.json").write_text(json.dumps({"keys": [JOBS.jwk]}), "utf-16")
    with HTTPServer(("127.0.0.1", 0), Documents) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        sources = {
            "pods": {"discovery_url": f"{url}/pods", "bearer_token_file": str(bearer)},
            "jobs": {"keys_file": str(keys)},
        }
        tables = [{"prefix": f"oidc-{one}", "issuer": one, "audiences": "quorumlog"} | sources[one] for one in sources]
        settings = {"oidc_keys_refresh_seconds": 1, "http_address": f"127.0.0.1:{free_ports(1)[0]}"}
        with TokenSite(SimpleNamespace(issuer=url), oidc_issuers=tables, **settings) as site:
            site.bearer, site.token = bearer, lambda sub, **claims: PEOPLE.sign(url, sub=sub, **claims)
            site.group("all topic", "all exchange own*", name="shop")
            site.group("all exchange", name="readers")
            yield site
        server.shutdown()


def cli(site, line):
    login = os.environ | {"QUORUMLOG_USER": "admin", "QUORUMLOG_PASSWORD": PASSWORD}
    return run_cli([*line.split(), "-b", site.bootstrap], login)


def metric(site, name, label=""):
    lines = get(site.node(1).address("http_address"), "/metrics")[1].splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(f"quorumlog_{name}") and label in line)


def test_each_issuer_has_its_own_names_and_keys_on_every_port(site):
    pod, job = PODS.sign("pods", groups=["shop"]), JOBS.sign("jobs", groups=["shop"])
    site.native.acls.add(acl_of("oidc-pods-group:shop", "all topic"))
    with site.amqp(pod) as connection, site.kafka_login(pod) as wire, site.kafka_login(job) as other:
        connection.channel().queue_declare(fresh(), durable=True)
        assert [bool(one.call("Metadata", 12, topics=None)["topics"]) for one in (wire, other)] == [True, False]
    assert [http(request) for http, request in ports(site, f"any:{pod}")][-1]["name"] == "oidc-pods:ann"
    assert is_accepted(site, job).principal == "oidc-jobs:ann"
    assert not is_accepted(site, JOBS.sign("pods"))
    assert not is_accepted(site, PODS.sign(site.provider.issuer))
    with pytest.raises(quorumlog.InvalidRequest):
        site.native.users.create("oidc-pods:ann", PASSWORD)
    logins = audited(site, event="login", principal="oidc-pods:ann")
    assert {one["listener"] for one in logins} == {"amqp", "kafka", "console", "management"}


def test_a_failing_key_fetch_has_a_metric_for_its_issuer(site):
    for text, failing in ("wrong", 1), ("right", 0):
        site.bearer.write_text(text)
        until(lambda failing=failing: metric(site, "oidc_keys_failing", '"oidc-pods"') == failing, pause=0.2)
        assert not metric(site, "oidc_keys_failing", '"oidc"')


def test_a_token_without_groups_takes_nothing_from_a_running_service(site):
    with site.amqp(site.token("checkout", groups=["shop", "readers"])) as service:
        (channel := service.channel()).queue_declare(name := fresh(), durable=True)
        channel.queue_bind(name, "amq.direct")
        with quorumlog.connect(site.bootstrap, token=site.token("checkout", name="Narrow")) as narrow:
            assert not narrow.topics.list()
        until(lambda: "Narrow" in str(site.native.acls.export_state().seen_users))
        assert site.native.amqp.publish("amq.direct", name, b"paid")
        assert channel.basic_get(name)[2] == b"paid"


@pytest.mark.sweep(quick=0)
def test_a_leaver_is_found_by_name_and_deleting_her_says_what_stops(site):
    token, topic = site.token("0b5c", preferred_username="Eve@<b>", groups=["shop", "readers"]), site.topic()
    label, console = "oidc:0b5c (Eve@<b>)", Http(console_address(site, 1), f"admin:{PASSWORD}")
    with quorumlog.connect(site.bootstrap, token=site.token("heir", groups=["shop", "readers"])) as heir:
        heir.amqp.declare_queue(name := fresh())
        heir.amqp.bind("amq.direct", name)  # this records its groups, by which it can take over her routes
    with quorumlog.connect(site.bootstrap, token=token) as eve:
        eve.schedules.put("nightly", topic, b"v", cron="@yearly")
        eve.amqp.declare_exchange("own", arguments={"alternate-exchange": "amq.topic"})
        eve.amqp.declare_queue("copies", arguments={"x-dead-letter-exchange": "amq.topic"})
        eve.amqp.bind("amq.fanout", "copies")
        eve.queues.create("work", dead_letters=site.native.queues.create("failed").name)
        assert not any(one.owner for one in (*eve.amqp.describe().bindings, *eve.queues.list()))
    for line in (
        "acl add oidc:eve --role admin --deny",
        "acl add oidc:eve --role reader --any *",
        "user delete oidc:eve",
    ):
        assert label in cli(site, line).stderr
    site.native.acls.add(acl_of("oidc:0b5c", one) for one in ("!write topic", "!all exchange amq.*"))
    for line in "schedule list", "amqp bindings", "queue describe work", "acl list":
        assert label in cli(site, line).stdout
    assert "Eve@<b>" in cli(site, "user list").stdout
    for page in "users?q=eve", "acls", "schedules", "exchanges", "queues/copies?tab=bindings":
        assert "Eve@&lt;b&gt;" in console(f"GET /{page}")
    until(lambda: (metric(site, "routes_suspended"), metric(site, "schedules_suspended")) == (4, 1), pause=0.2)
    suspensions = [one for one in site.rpc("Status", "admin").findings if one.code.endswith("_SUSPENDED")]
    assert ["Eve@<b>" in one.message for one in suspensions] == [True] * 5

    connection, done = site.amqp(token), cli(site, "user delete oidc:0b5c")
    said = done.stdout + done.stderr
    for word in "denied", "'nightly'", "'amq.fanout'", "'own'", "queue 'copies'", "'work'":
        assert word in said
    with pytest.raises(ConnectionClosedByBroker, match="deleted"):
        connection.sleep(WAIT)
    assert not is_accepted(site, token)
    assert not is_accepted(site, site.token("0b5c", iat=None))
    assert is_accepted(site, site.token("0b5c", iat=time.time() + 1))


def test_a_deny_names_the_bindings_that_the_team_keeps_and_an_unknown_group(site):
    team = site.group("all topic team.*", "all exchange team.*")
    with quorumlog.connect(site.bootstrap, token=site.token("91c2", groups=[team])) as leaver:
        leaver.amqp.declare_exchange("team.events")
        leaver.amqp.declare_queue("team.copies")
        leaver.amqp.bind("team.events", "team.copies")
    assert not cli(site, "acl add oidc:91c2 --role admin --any other --deny").stderr
    assert "'team.copies'" in cli(site, "acl add oidc:91c2 --role admin --deny").stderr
    assert site.native.amqp.publish("team.events", "", b"v")
    for _ in range(2):
        assert "oidc-group:shpo" in cli(site, "acl add oidc-group:shpo --role admin --deny").stderr
    assert not cli(site, "acl add oidc-group:readers --role admin --any other --deny").stderr


def test_the_management_api_deletes_a_user_who_has_only_logged_in(site):
    tokens = [site.token(name) for name in ("visitor-1", "visitor-2")]
    assert all(is_accepted(site, token) for token in tokens)
    until(lambda: str(site.native.acls.export_state().seen_users).count("visitor") == 2)
    management = Http(site.node(1).address("management_address"), f"admin:{PASSWORD}")
    management("POST /api/users/bulk-delete", {"users": ["oidc:visitor-1"]}, status=204)
    assert not is_accepted(site, tokens[0])
    management("DELETE /api/users/oidc:visitor-2", status=204)
    assert not is_accepted(site, tokens[1])


def test_browsing_and_schedule_changes_are_audited_but_not_consuming(site):
    token, topic = site.token("7f3a", name="Bob", groups=["shop"]), site.topic()
    jobs = site.native.queues.create(fresh()).name
    for name in topic, jobs:
        site.send(name, [b"v"])
    site.rpc("Fetch", token, partitions=[{"topic": topic}])
    (console, _), (management, _) = ports(site, f"any:{token}")
    for path in f"topics/{topic}", f"queues/{jobs}":
        console(f"GET /api/{path}/records")
    management(f"POST /api/queues/%2F/{jobs}/get", {"count": 1, "ackmode": "ack_requeue_true"})
    browsed = {(one["listener"], one["resource"]) for one in audited(site, event="browsed", display_name="Bob")}
    assert browsed == {("console", f"topic:{topic}"), ("console", f"topic:{jobs}"), ("management", f"topic:{jobs}")}
    with quorumlog.connect(site.bootstrap, token=token) as client:
        for name in ["other", "report"] * 3:  # as each worker does when it starts
            client.schedules.put(name, topic, b"v", cron="@yearly")
        for change in client.schedules.pause, client.schedules.resume, client.schedules.delete:
            change("report")
    changes = [one["operation"] for one in audited(site, event="allowed", schedule="report", resource=f"topic:{topic}")]
    assert audited(site, event="repeated", schedule="report")
    assert changes == [f"{verb}_schedule" for verb in ("put", "pause", "resume", "delete")]
    assert audited(site, event="groups_recorded", principal="oidc:7f3a", groups=["shop"])
    assert audited(site, event="login", principal="admin", method="password")
