"""What a node or leader does not tell is shown as unknown, never as zero."""

import asyncio
import json
import signal
from contextlib import contextmanager

import pytest

import quorumlog
from quorumlog.cli.commands.doctor import consult
from quorumlog.cli.main import main
from quorumlog.common.acls import Acl
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.diagnosis.history import History
from quorumlog.tools.diagnosis.sample import take_sample
from tests.console.web import HTML, Http
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3) as cluster:
        yield cluster


@contextmanager
def killed(cluster, *node_ids):
    for node_id in node_ids:
        cluster.node(node_id).kill()
    try:
        yield
    finally:
        for node_id in node_ids:
            cluster.node(node_id).start()
        if all(node.is_alive() for node in cluster.processes):
            cluster.until_ready()


@pytest.mark.sweep(quick=0)
def test_the_first_overview_has_the_findings_that_take_two_samples(browser, visit, client, http, cluster):
    client.topics.create("stuck")
    with client.producer() as producer:
        producer.send_many("stuck", values=["x"] * 5)
    with client.consumer("stuck", group="hanging") as consumer:
        until(lambda: consumer.poll(max_records=1, timeout=0.1), "it has joined")

        def doctor_finds_it():
            _, diagnoses = asyncio.run(consult(cluster.bootstrap))
            return "GROUP_STUCK" in [one.code for one in diagnoses]

        until(doctor_finds_it, "the group is stuck")
        visit("/")
        assert "All is well" not in browser.find(".verdict").text
        assert "GROUP_STUCK" in [one["code"] for one in http("GET /api/overview")["findings"]]
        browser.find(".finding", "hanging")


def test_a_frozen_nodes_connections_are_unknown(browser, visit, client, http, cluster, caplog):
    client.limits.set(user="ANONYMOUS", connections=50)
    crowd = [quorumlog.connect(cluster.node(3).client_address) for _ in range(8)]
    try:
        (limit,) = (one for one in http("GET /api/quotas")["limits"]["items"] if one["name"] == "connections")
        assert limit["count"] >= len(crowd)
        assert all(one.count >= len(crowd) for _ in range(3) for one in client.limits.teams())
        visit("/connections")
        on_third = next(one["id"] for one in http("GET /api/connections")["connections"]["items"] if one["node"] == 3)
        cluster.node(3).signal(signal.SIGSTOP)
        try:
            assert " ago" in browser.find("#unknown .notice", "node 3").text
            (unknown,) = http("GET /api/connections")["unknown"]
            assert unknown["age_seconds"] > 0
            http(f"GET /api/connections/{on_third}", status=503)
            http("GET /api/connections?csv=connections")
            assert "incomplete" in http.headers["content-disposition"]
            client.activity.connections()
            assert "connections of node 3" in caplog.text
        finally:
            cluster.node(3).signal(signal.SIGCONT)
        until(lambda: not browser.texts("#unknown .notice"), "the notice is gone")
    finally:
        for one in crowd:
            one.close()


def test_schemas_are_shown_as_text_or_as_unknown(browser, visit, client, http, cluster, tmp_path):
    def run(*words):
        assert main([*map(str, words), "-b", cluster.bootstrap]) == 0

    subject = f"a/{HTML}"
    (path := tmp_path / "schema").write_text(json.dumps({"type": "enum", "name": "E", "symbols": ["A"], "doc": HTML}))
    run("schema", "register", subject, path)
    for fields in [], [{"name": "state", "type": "E", "default": "A"}]:
        path.write_text(json.dumps({"type": "record", "name": "R", "fields": fields}))
        run("schema", "register", "typed-value", path, *["--reference", f"E={subject}:1"] * len(fields))
    client.topics.create("typed")
    path.write_text('{"state": "A"}')
    run("produce", "typed", path, "--schema", "typed-value")
    assert len(http("GET /api/topics/typed/records?field=state=A")["records"]) == 1

    visit("/topics/typed")
    browser.click(".tabs a", "Schemas")
    browser.click("td a", "typed-value")
    assert json.loads(browser.find("#schema", "state").text)["fields"] == fields
    browser.click("#references a")
    assert json.loads(browser.find("#schema", "enum").text)["doc"] == HTML
    assert browser.driver.title.startswith(subject)
    browser.click("#referenced-by a")
    browser.click("#versions a", "Version 1")
    browser.find("#schema", '"fields": []')

    cluster.move_leader(SCHEMAS_TOPIC, 0, 2)
    browser.click("aside a", "Schemas")
    browser.find("td a", subject)
    with killed(cluster, 2, 3):
        assert " ago" in browser.find("#unknown .notice", "schemas").text
        browser.find(".empty h3", "Not known")


def test_lag_and_groups_do_not_vanish_with_their_replicas(browser, visit, client, http, cluster, capsys):
    client.topics.create("spread", partitions=3, replicas=1)
    client.queues.create("attached", topic="spread")
    with client.producer() as producer:
        for partition in range(3):
            producer.send_many("spread", values=["x"] * 10, partition=partition)
    client.groups.reset("billing", "spread", to={0: 0})  # so nothing but the metadata tells of the other partitions
    lost = next(one.replicas[0] for one in client.topics.describe("spread").partitions[1:] if one.replicas[0] != 1)

    def row(section, name):
        return next(iter(http(f"GET /api/{section}?q={name}")[section]["items"]), {})

    def run(command, code=0):
        capsys.readouterr()
        timeout = "--timeout=1s" if code else "--timeout=3s"
        assert main([*command.split(), timeout, "-b", cluster.node(1).client_address]) == code
        return capsys.readouterr()

    until(lambda: row("groups", "billing").get("lag") == 30, "the lag is known")
    visit("/groups")
    with killed(cluster, lost):
        assert " ago" in browser.find("#unknown .notice", "billing").text
        assert row("groups", "billing")["lag"] is None
        assert row("topics", "spread")["records"] is None
        assert row("queues", "attached")["ready"] is None
        assert http("GET /api/overview")["history"][-1]["lag"] is None
        offsets = http("GET /api/groups/billing")["offsets"]["items"]
        assert sorted(str(one["lag"]) for one in offsets) == ["10", "10", "None"]
        queue = http("GET /api/queues/attached")
        assert (queue["ready"], queue["topic"]) == (None, "spread")
        for page in "/queues/attached?tab=details", "/queues/attached?tab=consumers":
            visit(page)
            browser.find("#unknown .notice", "counts of attached")
        for page in "/groups/billing", "/topics/spread/consumers", "/queues", "/schedules", "/topics", "/cluster":
            visit(page)
            browser.find("#unknown .notice")
        view, _ = History().add(asyncio.run(take_sample(cluster.bootstrap)))  # what `top` and `doctor` show
        assert view.lag is None
        assert [one.ready for one in view.queues if one.queue == "attached"] == [None]

        def group_with_two_lags():
            found = json.loads(run("group describe billing --output=json").out)
            return found if sorted(str(one["lag"]) for one in found["offsets"]) == ["10", "10", "None"] else None

        group = until(group_with_two_lags, "the partitions that have a leader have answered")
        assert (group["lag"], group["offsets"][0]["offset"]) == (None, 0)
        assert "spread[" in group["unknown"][0]["reason"]
        (queue,) = (one for one in json.loads(run("queue list --output=json").out) if one["name"] == "attached")
        assert [queue[name] for name in ("ready", "dead", "missed", "totals", "topic")] == [*[None] * 4, "spread"]
        described = run("queue describe attached")
        assert described.out.splitlines()[1].split()[-6:] == ["unknown"] * 6
        assert queue["unknown"][0]["reason"] in described.err

        visit("/groups")
        with killed(cluster, 5 - lost):
            browser.find("#unknown .notice", "which groups")
            until(lambda: browser.texts(".empty h3") == ["Not known"], "no group is left")
            assert http("GET /api/overview")["counts"]["groups"] is None
            (in_console,) = http("GET /api/groups")["unknown"]
            (rest,) = json.loads(run("group list --output=json", code=1).out)
            assert (rest["group"], rest["unknown"][0]["reason"]) == (None, in_console["reason"])
            group = json.loads(run("group describe billing --output=json", code=1).out)
            assert (group["lag"], group["members"], group["offsets"]) == (None, None, None)
            assert group["unknown"]


def test_a_team_keeps_its_consumers_and_schedules_while_a_partition_has_no_leader(client, http, cluster):
    placed = client.topics.create("team.orders", partitions=3, replicas=1).partitions
    kept = next(one.partition for one in placed if one.replicas[0] == 1)
    lost = next(one for one in placed if one.replicas[0] != 1)
    client.topics.create("team.reports", partitions=1)
    client.schedules.put("nightly", "team.reports", "x", cron="0 0 * * *")
    for group in "team.billing", "hidden":
        client.groups.reset(group, "team.orders", to={kept: 0})
    for user in "admin", "team":
        client.users.create(user, "s3cret")
    client.acls.add([Acl("team", "all", kind, "team.", prefixed=True) for kind in ("topic", "group")])
    with quorumlog.connect(cluster.bootstrap, user="admin", password="s3cret") as admin:
        admin.acls.enable("admin")
        team = Http(http.address, "team:s3cret")
        try:
            cluster.node(lost.replicas[0]).kill()

            def page(path, section):
                """Each answer must be a page, also while the metadata still names the dead leader."""
                found = team(f"GET {path}")
                return found if found[section]["items"] else None

            schedules = until(lambda: page("/api/schedules", "schedules"), "the other leaders answer")
            assert [one["name"] for one in schedules["schedules"]["items"]] == ["nightly"]
            assert f"team.orders partition {lost.partition}" in schedules["unknown"][0]["what"]
            consumers = until(lambda: page("/api/topics/team.orders/consumers", "consumers"), "the group is listed")
            assert [(one["name"], one["lag"]) for one in consumers["consumers"]["items"]] == [("team.billing", None)]
            assert any("team.billing" in one["what"] for one in consumers["unknown"])
        finally:
            cluster.node(lost.replicas[0]).start()
            admin.acls.disable()
            for user in "team", "admin":
                client.users.delete(user)
    cluster.until_ready()


def test_a_page_that_cannot_be_refreshed_says_how_old_it_is(browser, visit, cluster):
    visit("/schedules")
    browser.find("#live")
    with killed(cluster, 1):
        browser.find("#stale", " s ago")
        browser.find(".outdated #live")
