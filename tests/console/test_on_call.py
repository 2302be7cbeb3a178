"""Finding messages of a queue, and acting on exactly those."""

import json
import os

import pytest

from tests.console.web import HTML
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as cluster:
        yield cluster


def kill(client, name, orders, error=lambda _: "failed"):
    """Make dead letters. Returns once the dead-letter queue has them."""
    before = client.queues.describe(name).dead
    with client.producer() as producer:
        producer.send_many(name, values=[json.dumps(one) for one in orders])
    with client.worker(name, prefetch=1000) as worker:
        for _ in orders:
            job = worker.get()
            job.reject(reason=error(json.loads(job.value)))
    until(lambda: client.queues.describe(name).dead == before + len(orders), "they are dead")


def ids(client, name):
    return sorted(json.loads(one.value)["id"] for one in client.queues.peek(name, limit=10_000))


def read_on(browser, button, selector, text):
    """On a busy machine a search stops at its time limit, and this button continues it."""
    press = "const button = document.querySelector(arguments[0]); if (button.checkVisibility()) button.click()"
    until(lambda: text in "".join(browser.texts(selector)) or browser.driver.execute_script(press, button), text, 0.1)


def test_retry_only_those_30_of_1500(browser, visit, client):
    """That is more than the console reads with one call."""
    client.queues.create("invoices")
    wanted, broken = range(10_007, 11_500, 50), [10_001, 10_002]
    orders = [{"id": one, "customer": "ada" if one in wanted else "bob"} for one in range(10_000, 11_500)]
    kill(client, "invoices", orders, lambda one: HTML if one["id"] in broken else f"503 for order {one['id']}\ntrace")
    visit("/queues/invoices?tab=dead")
    read_on(browser, "#groups .pager button", "#groups tr", "1,498503 for order #")
    browser.fill("#search", field="customer=ada\n")
    read_on(browser, "#more", "#progress", "30 shown")
    browser.submit("Redrive dead letters")
    browser.find("#question", "30 dead letters")
    kill(client, "invoices", [{"id": 1, "customer": "ada"}])  # it matches, but was not counted
    browser.confirm("redriven: 30")
    assert ids(client, "invoices") == list(wanted)

    browser.click("button", "Purge dead letters")
    browser.find("#question", "1 message")
    browser.confirm("readable")
    visit("/queues/invoices?tab=dead")
    browser.find("#groups tr:nth-child(2)", HTML)
    browser.click("#groups tr:nth-child(2) button", "Retry")
    browser.confirm("redriven: 2")
    assert ids(client, "invoices") == [*broken, *wanted]
    assert client.queues.describe("invoices").dead == 1468


def test_one_search_shows_a_message_in_every_state(browser, visit, client, http):
    client.queues.create("mail", backoff="10m")
    kill(client, "mail", [{"to": "ada"}, {"to": "bob"}])
    framed = b'\0\0\0\0\2{"to": "ada"}'
    with client.producer() as producer:
        producer.send_many("mail", values=[framed, framed, framed, b"\0\0\0\0\7\6ada"])
        for value in [b"{}"] * 60 + [framed]:
            producer.send("mail", value, delay="1h")
    with client.worker("mail") as worker:
        worker.get().nack(reason=HTML).result()
        worker.get()
        found = http("GET /api/queues/mail/search?field=to=ada")["records"]
        assert [one["state"] for one in found] == ["retrying", "running", "waiting", "delayed", "dead"]
        assert f"pid {os.getpid()}" in http("GET /queues/mail?tab=consumers")
        visit("/queues/mail?field=to=ada")
        browser.find("#gaps", "schema id 7")
        browser.find("summary", str(os.getpid()))
        browser.click("summary", HTML[:40])
        browser.find("pre .json-string", "ada")
        browser.click("summary button", "Remove")
        browser.confirm("is removed")
        assert http("POST /api/queues/mail/purge", {"field": "to=ada"})["purged"] == 1
        assert [one.offset for one in client.queues.peek("mail")] == [3, 5]


def test_a_mistake_never_selects_everything(client, http):
    client.queues.create("careful", partitions=2)
    kill(client, "careful", [{"id": one} for one in range(4)])
    redrive, purge = "POST /api/queues/careful/redrive", "POST /api/queues/careful.dead/purge"
    selection = http(redrive, {"dry_run": True, "limit": 3})["selection"]
    mistakes = [{name: ""} for name in ("key", "header", "field", "text", "error", "selection", "offset", "dry_run")]
    mistakes += {"key": None}, {"field": "id="}, {"field": "id=>1"}, {"field": []}
    mistakes += {"selection": f"{selection},0"}, {"selection": selection, "key": "a"}
    for body in mistakes:
        http(redrive, body, 400)
        http(purge, body, 400)
    http("POST /api/queues/careful/purge", {"selection": selection}, 409)
    assert http(purge, {"text": "nowhere"})["purged"] == 0
    assert [http(redrive, {"selection": selection})["redriven"] for _ in range(2)] == [3, 0]
    http("POST /api/queues/careful/purge?field=other", {"field": "id"}, 400)
    assert http("POST /api/queues/careful/purge?field=other&field=id", {})["purged"] == 0
    assert http("POST /api/queues/careful/purge", {"field": ["id<0", "id"]})["purged"] == 0
    assert [http("POST /api/queues/careful/purge", {"field": "id"})["purged"] for _ in range(2)] == [3, 0]


def test_a_search_for_a_key_of_a_compacted_topic_starts_with_its_latest_record(browser, visit, client):
    client.topics.create("prices", partitions=3, configs={"cleanup.policy": "compact"})
    with client.producer() as producer:
        for value in "old", "new":
            producer.send("prices", value, key="tea", partition=2)
    visit("/topics/prices?key=tea")
    browser.find("#progress", "2 shown")
    browser.find("details:first-child:has(.latest)", "new")


def test_an_overtaken_group_shows_what_it_has_missed(http, client):
    client.topics.create("brief", partitions=1)
    client.groups.reset("overtaken", "brief", to="earliest")
    with client.producer() as producer:
        producer.send_many("brief", [b"x"] * 3)
    client.topics.alter("brief", set={"retention.ms": 1})
    until(lambda: http("GET /api/groups/overtaken")["missed"] == 3, "the group is overtaken")
    assert "Missed records: 3" in http("GET /groups/overtaken")
    until(lambda: "missed 3" in http("GET /groups"), "the list shows it")
    client.groups.delete("overtaken")


def test_the_overview_sums_up_abandoned_groups_and_its_api_lists_each(http, client):
    def abandoned():
        return [one for one in http("GET /api/overview")["findings"] if one["code"] == "GROUP_NO_MEMBERS"]

    client.topics.create("unread", partitions=1)
    with client.producer() as producer:
        producer.send("unread", b"x")
    for number in range(30):
        client.groups.reset(f"gone-{number}", "unread", to="earliest")
    until(lambda: len(abandoned()) == 30, "each group is listed")
    page = http("GET /")
    assert page.count("group delete gone-") == 3
    assert "27 more" in page
