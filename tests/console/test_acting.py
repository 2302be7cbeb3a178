"""In a browser: an action lasts and does what its preview has shown, and an edit loses nobody's change."""

import asyncio
import json
import shlex
from collections import Counter

import pytest

import quorumlog
import quorumlog.aio
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.queueing.queue_calls import list_queues
from quorumlog.proto import client_pb2 as pb
from tests.harness.cluster import Cluster
from tests.harness.programs import InProcessProgram, Program
from tests.harness.waiting import until
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ESCAPE = "\ue00c"
"""WebDriver's code of that key."""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as cluster:
        yield cluster


def preview(browser):
    """The rows of the open question."""
    browser.find("#preview td")
    script = (
        "return [...document.querySelectorAll('#preview tbody tr')].map((r) => [...r.cells].map((c) => c.textContent))"
    )
    return browser.driver.execute_script(script)


def value_of(browser, name):
    return browser.find(f"dialog[open] [name='{name}']").get_property("value")


def save(browser):
    until(lambda: not browser.texts("[aria-busy]"), "the last request has ended")
    browser.click("dialog[open] .primary")


@pytest.mark.sweep(quick=0)
def test_settings_without_effect_are_marked(cluster, browser, visit, client, http, tmp_path):
    run = Program(cluster.bootstrap).run
    client.amqp.declare_queue("plain")
    visit("/queues/plain")
    browser.submit("Edit by policy", definition="delivery-limit=3\nmax-length=5")
    browser.find("#consequence", "no effect on classic queues (plain)")
    browser.driver.execute_script("document.body.id = 'before-reload'")
    browser.confirm()
    browser.find("body:not(#before-reload)")
    visit("/policies")
    browser.find(".remark", "delivery-limit")
    browser.find(".badge", "nothing")
    assert (
        "x-max-lenght"
        in http("POST /api/amqp/queues", {"name": "typo", "arguments": {"x-max-lenght": 1}})["warnings"][0]
    )

    client.amqp.declare_queue("capped", arguments={"x-max-length": 2})
    for length, remarks in (1, 0), (3, 1):
        policy = {"name": "cap", "pattern": "^capped", "definition": {"max-length": length}}
        assert len(http("POST /api/amqp/policies", policy).get("warnings", ())) == remarks

    visit("/topics")
    browser.submit("Create topic", name="latest", retention="1h", **{"configs:cleanup.policy": "Keep"})
    browser.find("#toast .warn", "retention.ms")
    assert browser.driver.current_url.endswith("/topics/latest")

    client.topics.create("lake", configs={"retention.ms": -1})
    assert http("GET /api/topics/lake")["remarks"] == {}
    http("POST /api/topics/lake/records", {"value": "old"})
    run("archive", "run", tmp_path, "lake", "--until-idle")
    assert http("GET /api/topics/lake")["remarks"] == {}
    http("GET /api/topics/lake/records?download=jsonl")
    assert "incomplete" not in http.headers["content-disposition"]
    run("archive", "run", tmp_path, "lake", "--local", "0s", "--until-idle")
    visit("/topics?q=lake")
    browser.find("td .badge", "archive")
    on_lake = {"name": "on-lake", "topic": "lake"}
    assert "earliest-local" in http("POST /api/queues", on_lake, status=400)["error"]["hint"]
    http("POST /api/queues", on_lake | {"start": "earliest-local"})
    assert "if_not_exists" not in http("POST /api/queues", {"name": "on-lake"}, status=409)["error"]["hint"]
    client.queues.delete("on-lake")
    assert any(one["archiver"] for one in json.loads(run("group", "list", "--output=json").stdout))
    assert http("GET /api/topics/lake/records?download=jsonl") == ""
    assert "incomplete" in http.headers["content-disposition"]
    visit("/topics/lake/settings")
    browser.find(".remark", "--local")
    browser.fill("main", **{"configs:retention.ms": "1h\n"})
    browser.find("#consequence", "--local")
    alter = "topic", "alter", "lake", "-c", "retention.ms=30d", "-c", "segment.bytes=1GiB"
    warned = run(*alter, "--confirm", json.loads(run(*alter, "--dry-run", "--output=json").stdout)["confirm"]).stderr
    assert "--local" in warned
    assert "segment.bytes has no effect" in warned


def test_mqtt_actions_obey_the_typed_search_and_take_only_what_they_showed(cluster, client, browser, visit):
    def appear(name, payload="on"):
        with Device(name, clean_session=False).open(cluster.mqtt_addresses[0]) as device:
            device.send(f"lamps/{name}", payload, retain=True)

    for name in "hall-1", "hall-2", "home-1":
        appear(name)
    visit("/mqtt/sessions?prefix=h")
    browser.fill("#search", prefix="hall")
    browser.click("button", "End all that match")
    assert [row[0] for row in preview(browser)] == ["hall-1", "hall-2"]
    appear("hall-0")
    browser.confirm("Ended 2 sessions")
    assert [one.client_id for one in client.mqtt.sessions()] == ["hall-0", "home-1"]

    until(lambda: len(client.mqtt.retained()) == 4, "all are retained")
    visit("/mqtt/retained?filter=%23")
    browser.fill("#search", filter="lamps/+")
    browser.click("button", "Clear all that match")
    assert len(preview(browser)) == 4
    appear("attic")
    appear("home-1", "off")
    browser.confirm("Cleared 3 retained messages")
    until(lambda: [one.topic for one in client.mqtt.retained()] == ["lamps/attic", "lamps/home-1"], "two are left")


def test_a_purge_by_text_ignores_the_headers_that_the_node_has_added(browser, visit, client, http):
    client.queues.create("mail")
    with client.worker("mail") as worker:
        for value, error in ("a", "bounce"), ("b", "bounce"), ("mail me", "bounce"), ("c", "no mailbox"):
            http("POST /api/topics/mail/records", {"value": value})
            next(worker).reject(error)
    until(lambda: len(client.queues.peek("mail.dead")) == 4, "they are dead")
    assert client.queues.peek("mail.dead", text="ql-dead") == []
    visit("/queues/mail?tab=dead&text=mail")
    browser.click("button", "Purge dead letters")
    browser.find("#question", "Purge 2 messages")
    browser.confirm("purged: 2")
    assert sorted(one.value for one in client.queues.peek("mail.dead")) == [b"a", b"b"]

    client.amqp.declare_queue("post")
    for value in "a", "by post":
        http("POST /api/amqp/publish", {"routing_key": "post", "value": value, "properties": {"content_type": "a/b"}})
    for text, count in ("post", 1), ("content", 0), ("a/b", 2):
        assert http("POST /api/queues/post/purge", {"text": text, "dry_run": True})["purged"] == count


def test_a_deny_is_named_does_not_stay_ticked_and_its_undo_restores_only_it(cluster, browser, visit, client, http):
    client.users.create("ann", "secret")
    visit("/acls")
    browser.click("[data-open]", "Add permission")
    browser.fill("#add", principal="ann", operation="read", resource_type="Topics", name="pay.*")
    browser.click("#add [name=deny]")
    save(browser)
    browser.confirm("are added")
    browser.click("[data-open]", "Add permission")
    assert not browser.find("#add [name=deny]").is_selected()
    browser.fill("#add", principal="bob" + ESCAPE)
    browser.click("[data-open]", "Add permission")
    assert value_of(browser, "principal") == "bob"
    browser.click("#add button", "Cancel")
    browser.click("td button", "Remove")
    assert all(word in browser.find("#question").text for word in ("denies", "ann", "prefix pay."))

    client.acls.add([quorumlog.Acl("ann", "write", kind, "x y", deny=True) for kind in ("topic", "exchange")])
    denies = client.acls.list()
    (warning,) = http("DELETE /api/users/ann")["warnings"]
    client.users.create("ann", "secret")
    for command in warning.partition("undo: ")[2].split(" && "):
        InProcessProgram(cluster.bootstrap).run(*shlex.split(command)[1:])
    assert client.acls.list() == denies


def test_settings_are_saved_together_and_a_stale_one_is_refused(browser, visit, client):
    client.topics.create("orders")
    visit("/topics/orders/settings")
    client.topics.alter("orders", set={"retention.ms": "30d", "retention.bytes": "1GiB"})
    browser.fill("main", **{"configs:max.message.bytes": "2MiB"})
    browser.submit("Add partitions", "are added", partitions="2")
    browser.fill("main", **{"configs:retention.ms": "9d\n"})
    browser.find("main .notice", "changed meanwhile")
    browser.click("button", "Save")
    changes = {setting: values for _, setting, *values in preview(browser)}
    assert changes["max.message.bytes"] == ["1MiB (default)", "2MiB"]
    assert changes["retention.ms"] == ["30 days", "9 days"]
    browser.confirm()
    wanted = {"max.message.bytes": str(2 << 20), "retention.ms": str(9 * 86_400_000), "retention.bytes": str(1 << 30)}
    until(lambda: client.topics.describe("orders").configs == wanted, "both are saved")


def test_an_old_page_undoes_no_change_of_a_schedule_queue_or_quota(browser, visit, client, http):
    client.topics.create("reports")
    client.schedules.put("nightly", "reports", "first", cron="0 3 * * *")
    visit("/schedules")
    browser.submit("Create schedule", name="nightly", topic="reports", cron="@daily")
    browser.find("#create .notice", "already")
    browser.click("#create button", "Cancel")
    client.schedules.put("nightly", "reports", "second", cron="0 3 * * *")
    browser.click("[data-open]", "Edit")
    assert value_of(browser, "value") == "second"
    client.schedules.put("nightly", "reports", "third", cron="0 4 * * *")
    browser.fill("#edit", zone="Asia/Tokyo", value="mine")
    save(browser)
    browser.find("#edit .notice", '"third"')
    save(browser)
    browser.find("#toast", "is saved")
    saved = http("GET /api/schedules/reports/nightly")
    assert (saved["cron"], saved["zone"], saved["value"]) == ("0 4 * * *", "Asia/Tokyo", "mine")

    client.queues.create("jobs")
    visit("/queues/jobs")
    client.queues.alter("jobs", max_attempts=3)
    browser.submit("Edit", max_attempts="5", lease="1min")
    browser.find("#edit .notice", " is 3, not 8")
    assert client.queues.describe("jobs").lease == 30

    client.quotas.set("ann", requests=100, fetch_bytes=10**6)
    client.limits.set(prefix="shop.", queues=5)
    visit("/quotas")
    client.quotas.set("ann", requests=200)
    client.limits.set(prefix="shop.", queues=6)
    browser.submit("Edit", "quota is set", fetch_bytes="2MB")
    assert (client.quotas.list()[0].requests, client.quotas.list()[0].fetch_bytes) == (200, 2 * 10**6)
    visit("/quotas")
    client.limits.set(prefix="shop.", queues=7)
    browser.click("[data-open=limit][data-edit*='shop.']")
    browser.fill("#limit", maximum="9\n")
    browser.find("#limit .notice", " is 7, not 6")
    save(browser)
    browser.find("#toast", "limit is set")
    assert client.limits.teams()[0].maximum == 9


def test_a_renamed_policy_replaces_the_old_one_and_keeps_its_queues(browser, visit, client):
    client.amqp.create_vhost("shop")
    client.amqp.declare_queue("carts", vhost="shop")
    client.amqp.set_policy("old", "^carts", {"max-length": 5}, vhost="shop")
    visit("/policies?vhost=shop")
    client.amqp.set_policy("old", "^carts", {"max-length": 6}, vhost="shop")
    browser.submit("Edit", name="new")
    assert preview(browser) == [["queue /shop/carts", "policy", "old", "new"], ["policy new", "name", "old", "new"]]
    browser.confirm()
    browser.find("td b", "new")
    topology = client.amqp.describe()
    assert [(one.name, one.definition) for one in topology.policies if one.vhost == "shop"] == [
        ("new", {"max-length": 6})
    ]
    assert [one.policy for one in topology.queues if one.vhost == "shop"] == ["new"]


def test_the_node_refuses_a_change_of_what_is_no_longer_as_it_was_read(cluster, client):
    """These checks close the gap between the console's read and its write."""
    topic = client.topics.create("guarded")
    client.topics.alter("guarded", set={"retention.ms": "30d"}, expected=topic.configs)
    client.topics.alter("guarded", set={"retention.ms": "30d"}, expected=topic.configs)  # as a retry does
    with pytest.raises(quorumlog.InvalidRequest, match="meanwhile"):
        client.topics.alter("guarded", set={"retention.ms": "9d"}, expected=topic.configs)

    client.amqp.set_policy("guarded", "^$", {"max-length": 1})
    (seen,) = (one for one in client.amqp.describe().policies if one.name == "guarded")
    client.amqp.set_policy("guarded", "^$", {"max-length": 2}, replaces=seen)
    with pytest.raises(quorumlog.InvalidRequest, match="meanwhile"):
        client.amqp.set_policy("renamed", "^$", {"max-length": 1}, replaces=seen)

    async def race():
        async with quorumlog.aio.connect(cluster.bootstrap) as other:
            await other.queues.create("raced")
            (queue,) = await list_queues(other._cluster, "raced", Deadline(30))
            await other.queues._alter("raced", {"max_attempts": 2}, queue.policy, Deadline(30))
            with pytest.raises(quorumlog.InvalidRequest, match="meanwhile"):
                await other.queues._alter("raced", {"max_attempts": 3}, queue.policy, Deadline(30))
            seen = await other.schedules.put("raced", "guarded", "", cron="@daily")
            edits = (
                other.schedules._revise(seen, pb.Record(), f"0 {hour} * * *", "UTC", Deadline(30)) for hour in range(4)
            )
            return await asyncio.gather(*edits, return_exceptions=True)

    assert Counter(map(type, asyncio.run(race()))) == {type(None): 1, quorumlog.InvalidRequest: 3}
