"""The console of a real cluster, through its API and in a browser. The last three tests change the cluster for good."""

import os
import signal
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import quote

import confluent_kafka as ck
import pika
import pytest

from tests.console.web import HTML, Http, console_address
from tests.harness.cluster import Cluster
from tests.harness.programs import InProcessProgram, runs
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(4) as cluster:
        yield cluster


def values(answer):
    return [record["value"] for record in answer["records"]]


def children(pid):
    found = []
    for path in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            found += [int(path.parent.name)] * (f"PPid:\t{pid}\n" in path.read_text())
    return found


def test_create_tail_configure_and_delete_a_topic(browser, visit, client):
    visit("/topics")
    browser.click("button", "Create topic")
    browser.fill("#create", partitions="3", name="a b\n")
    browser.find("#create .notice", "use only a-z")
    browser.fill("#create", name="orders\n")
    browser.find(".empty", "No messages found")
    assert len(client.topics.describe("orders").partitions) == 3

    browser.click("#tail")
    with client.producer() as producer:
        producer.send("orders", '{"id":12345678901234567890,"pad":"%s end"}' % ("é" * 300))
    browser.click("summary", "12345")
    assert '\n  "id": 12345678901234567890,' in browser.find("pre", "é end").text
    browser.click("button", "Hex")
    browser.find("pre", "7b 22 69 64")

    browser.click("button", "Send message")
    browser.fill("#send", key="k", value="typed", headers="a = b=c ")
    browser.click("#send .primary")
    browser.find("summary", "typed")
    browser.fill("#search", **{"from": "An offset"}, offset="0", header="a=b=c\n")
    browser.find("#progress", "1 shown · 2 read")

    visit("/topics/orders/settings")
    browser.click("button", "Delete topic")
    browser.click("#confirm button", "Cancel")
    until(lambda: not browser.texts("[aria-busy]"), "the dialog's close event has run")
    browser.fill("main", **{"configs:retention.ms": "1h\n"})
    browser.click("#confirm .primary")
    browser.find(".badge", "changed")
    assert client.topics.describe("orders").configs == {"retention.ms": "3600000"}
    browser.click("button", "Delete topic")
    browser.click("#confirm .primary")
    browser.find("button", "Create topic")
    until(lambda: "orders" not in [topic.name for topic in client.topics.list()], "it is gone")


def test_a_reset_applies_what_its_preview_showed(browser, visit, client, http):
    client.topics.create("bills")
    client.groups.reset("billing", "bills", to="earliest")
    http("POST /api/topics/bills/records", {"value": "before"})
    visit("/groups")
    browser.click("td a", "billing")
    browser.click("button", "Reset offsets")
    browser.fill("#reset", to="The end")
    browser.click("button", "Preview")
    browser.find("#preview td")
    assert browser.texts("#preview td") == ["0", "0", "1", "0"]
    assert client.groups.describe("billing").offsets[0].offset == 0
    http("POST /api/topics/bills/records", {"value": "after"})
    browser.click("#confirm .primary")
    browser.find("#toast", "are reset")
    assert client.groups.describe("billing").offsets[0].offset == 1
    assert "out of range" in str(http("POST /api/groups/billing/reset", {"topic": "bills", "to": 3}, 400))
    http("DELETE /api/groups/billing%0A", status=None)  # another name
    http("DELETE /api/groups/billing")
    http("GET /api/groups/billing", status=404)
    assert http("POST /api/groups/billing/reset", {"topic": "bills", "to": "end", "dry_run": True})["new_group"]


def test_inspect_and_redrive_a_dead_letter(browser, visit, client, http):
    client.queues.create("emails")
    visit("/queues/emails")
    browser.find(".empty", "delay")
    http("POST /api/topics/emails/records", {"value": "welcome"})
    browser.find("summary", "welcome")
    with client.worker("emails") as worker:
        next(worker).reject(HTML)
        until(lambda: client.queues.peek("emails.dead") and not client.queues.peek("emails"), "it is dead")
        visit("/queues")
        browser.click("a.badge", "1")
        browser.click("summary", HTML)
        browser.find("pre", "welcome")
        browser.click("button", "Redrive dead letters")
        browser.click("#redrive .primary")
        browser.confirm("redriven: 1")
        with next(worker) as job:
            assert job.value == b"welcome"
    http("POST /api/topics/emails/records", {"value": "unwanted"})
    until(lambda: http("POST /api/queues/emails/purge")["purged"] == 1, "it is purged")


def test_html_in_records_and_names_stays_text(browser, visit, client, cluster, http):
    client.topics.create("html")
    http("POST /api/topics/html/records", {"key": HTML, "value": HTML + "\u202e", "headers": {HTML: HTML}})
    with pika.BlockingConnection(pika.URLParameters(f"amqp://{cluster.amqp_addresses[0]}")) as connection:
        channel = connection.channel()
        channel.queue_declare(HTML, durable=True)
        channel.queue_bind(HTML, "amq.topic", HTML, {HTML: HTML})

    def shows(selector, text=HTML):
        browser.find(selector, text)
        assert browser.texts("main img, main script") == []

    visit("/topics/html")
    browser.click("summary", HTML)
    shows("pre", HTML + "\\u202e")
    shows("dd", f"{HTML}: {HTML}")
    until(lambda: http("GET /api/amqp")["bindings"]["total"], "the binding is known")
    visit("/exchanges")
    shows("td", f"{HTML}={HTML}")
    visit(f"/topics?q={quote(HTML)}")
    shows("td a")
    visit(f"/topics?q=missing{quote(HTML)}")
    shows("h3")
    settings = {"bootstrap.servers": cluster.kafka_bootstrap, "group.id": HTML, "client.id": HTML}
    with closing(ck.Consumer(settings)) as consumer:
        consumer.subscribe(["html"])
        until(lambda: consumer.poll(0.1) or consumer.assignment(), "it has joined")
        visit("/groups")
        browser.click("td a", HTML)
        shows("h1")
        shows("td", "Kafka")
        http(f"POST /api/groups/{quote(HTML, safe='')}/reset", {"topic": "html", "to": "end"}, 409)


def test_fetching_pages_through_every_committed_record_once(client, http):
    http("POST /api/topics", {"name": "wide", "partitions": 20, "configs": {"retention.ms": -1}})
    with client.producer(transactional_id="writer") as producer:
        with producer.transaction():
            for n in range(100):
                producer.send("wide", f"Größe {n}", key=str(n), partition=n % 20, timestamp=1.7e9 + n)
        with suppress(KeyError), producer.transaction():
            producer.send("wide", "aborted", partition=0).result()
            raise KeyError
    records = "GET /api/topics/wide/records"
    until(lambda: len(values(http(f"{records}?limit=200"))) == 100, "all are committed")
    found, answer = [], {"more": True, "cursor": ""}
    while answer["more"]:
        answer = http(f"{records}?limit=30&cursor={answer['cursor']}")
        found += values(answer)
    assert found == [f"Größe {n}" for n in range(100)]
    assert values(http(f"{records}?from=newest&limit=5")) == found[:-6:-1]
    assert values(http(f"{records}?from=@1700000098")) == found[98:]
    assert values(http(f"{records}?from=@2023-11-14T23:14:58+01:00")) == found[98:]
    assert values(http(f"{records}?from=3&partition=1&limit=1")) == [found[61]]
    assert values(http(f"{records}?key=7")) == [found[7]]
    assert values(http(f"{records}?text={quote('GRÖSSE 42')}")) == [found[42]]
    http("POST /api/topics/wide/records", {"value_base64": "/wA=", "partition": 0})
    (new,) = until(lambda: http(f"{records}?cursor={answer['cursor']}")["records"], "it follows")
    assert new["value_base64"] == "/wA="
    client.topics.delete_records("wide", before={1: 4})
    for order in ("start", "newest"):
        assert values(http(f"{records}?partition=1&cursor=1:0&from={order}")) == [found[81]]


def test_producing_follows_a_topic_that_grows_or_is_created_again(http):
    for _ in range(2):
        http("POST /api/topics", {"name": "again"})
        assert http("POST /api/topics/again/records", {"value": "x"})["offset"] == 0
        http("PATCH /api/topics/again", {"partitions": 2})
        assert http("POST /api/topics/again/records", {"value": None, "partition": 1})["offset"] == 0
        http("DELETE /api/topics/again")


def test_a_search_stops_at_its_bound_and_can_go_on(client, http):
    client.topics.create("large", replicas=1)
    with client.producer(compression="zstd") as producer:
        for n in range(80):
            producer.send("large", "x" * (1 << 19), key=str(n))
    search = "GET /api/topics/large/records?truncate=3&key=79"
    answer = http(search)
    assert (values(answer), answer["bound_reached"], answer["more"]) == ([], True, True)
    while answer["more"]:
        answer = http(f"{search}&cursor={answer['cursor']}")
    assert values(answer) == values(http(f"{search}&from=newest")) == ["xxx"]


def test_bad_requests_are_refused_with_their_cause(http):
    http("POST /api/topics", {"name": "strict"})
    records = "/api/topics/strict/records"
    for request, body, status, cause in [
        ("POST /api/topics", {"name": "strict"}, 409, "exists"),
        ("POST /api/topics", {"name": 1}, 400, "string"),
        ("POST /api/topics", {"name": "x", "partitions": 1 << 40}, 400, "whole number"),
        ("POST /api/topics", '{"name": "\\ud800"}', 400, "not valid JSON"),
        ("POST /api/topics", "[" * 100_000, 400, "not valid JSON"),
        ("PATCH /api/topics/strict", {"configs": {"retention.ms": "soon"}}, 400, "soon"),
        ("DELETE /api/topics/strict", {"dryrun": True}, 400, "dryrun"),
        ("POST /api/nodes/1/drain", {"dry_run": "no"}, 400, "true or false"),
        (f"POST {records}", {"key": "k"}, 400, "no value"),
        (f"POST {records}", {"value_base64": "%"}, 400, "base64"),
        (f"POST {records}", {"value": "x", "value_base64": "AA=="}, 400, "either"),
        (f"POST {records}", {"value": "x", "headers": {"tries": 1}}, 400, "header 'tries'"),
        (f"POST {records}", {"value": "x", "partition": 9}, 404, "partition"),
        (f"POST {records}", {"value": "x", "timestamp_ms": (1 << 63) - 1}, 400, "timestamp"),
        (f"POST {records}", {"value": "x" * (2 << 20)}, 413, "bytes"),
        (f"GET {records}?from=yesterday", None, 400, "@TIME"),
        (f"GET {records}?cursor=0", None, 400, "cursor"),
        ("GET /api/topics/none/records", None, 404, "none"),
        ("GET /api/none", None, 404, "/api/none"),
    ]:
        assert cause in http(request, body, status)["error"]["message"]
    http(f"POST {records}", status=413, headers={"Content-Length": str(1 << 30)})
    assert values(http(f"GET {records}")) == []
    for encoding in ("utf-8-sig", "utf-16"):
        http(f"POST {records}", '{"value":\r\n"é"}\r\n'.encode(encoding))
    assert values(http(f"GET {records}")) == ["é", "é"]


def test_other_sites_and_host_names_are_refused(http):
    for headers, status in [
        ({"Host": "rebound.example", "Origin": "http://rebound.example"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Content-Type": "text/plain"}, 415),
        ({"Host": "localhost:1", "Origin": "http://localhost:1"}, 200),  # only this one creates it
    ]:
        http("POST /api/topics", {"name": "guarded"}, status, headers)
        assert http.headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self';")
    http("GET /", status=403, headers={"Host": "rebound.example"})
    http("GET /static/../app.py", status=404)


def test_schedules_and_queue_details(client, http):
    client.queues.create("reports")
    client.schedules.put("nightly", "reports", "run", cron="0 3 * * *")
    until(lambda: "0 3 * * *" in http("GET /schedules"), "it is listed")
    assert "reports.dead" in http("GET /queues/reports?tab=details")
    assert "MON#1" in http("PATCH /api/schedules/reports/nightly", {"cron": "0 6 1-7 * MON"})["warnings"][0]
    http("PATCH /api/schedules/reports/nightly", {"cron": "0 6 ? * 2-6"}, 400)
    http("DELETE /api/schedules/reports/nightly")
    assert client.schedules.list("reports") == []


def test_a_moved_leader_becomes_the_preferred_one(cluster, browser, visit, client, http):
    first, second, third = client.topics.create("led", replicas=3).partitions[0].replicas

    def partition():
        return client.topics.describe("led").partitions[0]

    until(lambda: partition().leader == first, "the preferred replica leads")
    term = partition().leader_epoch
    visit("/topics/led/partitions")
    browser.click(f"button[name=to][value='{second}']")
    browser.find("#consequence", f"Node {second} stays")
    assert partition().replicas[0] == first
    browser.confirm("leads now")
    assert partition().replicas == (second, first, third)
    until(lambda: http("GET /api/cluster?q=led")["partitions"]["items"][0]["term"] > term, "the term grows")
    InProcessProgram(cluster.bootstrap).run("cluster", "transfer", "led", 0, "--to", third)
    assert partition().replicas == (third, second, first)
    assert not client.cluster.transfer("led", 0, first, temporary=True)
    assert partition().replicas[0] == third


def test_drain_a_node(browser, visit, client, http):
    visit("/cluster")
    browser.click("[data-api*='nodes/4'] button")
    browser.find("#preview td", "__groups")
    assert not client.cluster.status().nodes[3].draining
    browser.click("#confirm .primary")
    browser.find("td", "draining")
    http("GET /")
    browser.click("button", "End drain")
    until(lambda: not client.cluster.status().nodes[3].draining, "the drain ends")


def test_the_console_process_follows_its_node_and_the_others_carry_on(browser, visit, cluster, http):
    node, other = cluster.node(3).pid, Http(console_address(cluster, 3))
    assert children(node) == []
    assert len(other("GET /api/overview")["nodes"]) == 4
    (first,) = children(node)
    os.kill(first, signal.SIGKILL)
    until(lambda: "console exited" in cluster.log(3), "the node notices")
    other("GET /")
    (second,) = children(node)
    visit("/")
    browser.find(".chart", "Throughput")
    cluster.kill(3)
    until(lambda: not runs(second), "its console ends")
    browser.find(".finding", "node 3")
    browser.find("td", "unreachable")
    http("POST /api/topics", {"name": "later", "replicas": 2})


def test_an_open_page_asks_for_a_login_once_permissions_are_on(browser, visit, client, http):
    visit("/topics")
    client.users.create("admin", "pass: wörd")
    client.acls.enable("admin")
    browser.fill(".login", user="admin", password="wrong\n")
    browser.find(".notice", "wrong user name or password")
    browser.fill(".login", password="pass: wörd\n")
    browser.find("h1", "Topics")
    http("GET /api/topics", status=401)
    browser.click("button", "Log out")
    browser.find(".login")
