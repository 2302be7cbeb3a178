"""An operator's work with queues, AMQP, timers and users, in a browser. The last test turns on permissions."""

import base64
import json
import random
from urllib.parse import quote

import pika
import pytest

import quorumlog
from tests.console.packing import random_packed
from tests.console.web import HTML
from tests.harness.cluster import Cluster
from tests.harness.programs import Program
from tests.harness.waiting import until
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def channel(cluster, client):
    client.amqp.create_vhost("shop")
    parameters = pika.URLParameters(f"amqp://{cluster.amqp_addresses[0]}/shop?heartbeat=0")
    parameters.client_properties = {"connection_name": HTML}
    with pika.BlockingConnection(parameters) as connection:
        yield connection.channel()


@pytest.fixture
def cli(cluster):
    return lambda *words: json.loads(Program(cluster.bootstrap).run(*words, "--output", "json").stdout)


@pytest.mark.sweep(quick=0)
def test_end_mqtt_sessions_and_clear_retained_messages(cluster, client, browser, visit):
    for name in HTML, "page-1", "page-2":
        with Device(name, clean_session=False).open(cluster.mqtt_addresses[0]) as device:
            device.send(f"state/{name}", HTML, retain=True)
    visit("/mqtt/sessions?prefix=page-")
    browser.click("button", "End all that match")
    browser.find("#question", "2 sessions")
    browser.confirm("Ended 2 sessions")
    visit("/mqtt/sessions")
    browser.find("td b", HTML)
    browser.click("td button", "End")
    browser.confirm("has ended")
    browser.click(".tabs a", "Retained messages")
    browser.find("td b", f"state/{HTML}")
    browser.click("td button", "Clear")
    browser.confirm("is cleared")
    visit("/mqtt/retained?filter=state/%2B")
    browser.click("button", "Clear all that match")
    browser.confirm("Cleared 2 retained messages")
    assert client.mqtt.sessions() == client.mqtt.retained() == []


def test_route_a_message_find_its_holder_and_retry_it_as_a_dead_letter(browser, visit, channel, http):
    channel.queue_declare("parked", durable=True)
    channel.queue_bind("parked", "amq.fanout")
    visit("/exchanges?vhost=shop")
    browser.submit("Declare exchange", "is declared", name="events", type="topic")
    visit("/queues?vhost=shop")
    browser.submit("Declare AMQP", "is declared", name="a/records", arguments="x-dead-letter-exchange=amq.fanout")
    browser.click("td a", "a/records")
    browser.submit("Edit by policy", definition="consumer-timeout=7200000")
    browser.confirm()
    browser.find("a", "Edit policy")
    assert http("GET /api/queues/a%2Frecords")["amqp"]["arguments"]["x-consumer-timeout"] == 7200000
    browser.click(".tabs a", "Bindings")
    browser.submit("Add binding", "is added", source="events", routing_key="paid.*")
    browser.click("td a", "events")
    browser.submit("Publish", routing_key="lost", value="invoice", headers="tries=5")
    browser.find("#publish .notice", "no queue")
    browser.fill("#publish", routing_key="paid.eu\n")
    browser.find("#toast", "is published")
    browser.click("button", "Unbind")
    browser.confirm("is removed")

    deliveries = channel.consume("a/records", inactivity_timeout=60)
    method, properties, body = next(deliveries)
    assert (body, properties.headers) == (b"invoice", {"tries": 5})
    channel.basic_reject(method.delivery_tag, requeue=False)
    visit("/queues/a%2Frecords?vhost=shop&tab=dead")
    assert "Purge" not in browser.texts("button")
    assert http("GET /api/topics?q=a%2Frecords")["topics"]["total"] == 1
    browser.click("td a", "parked")
    browser.click("summary button", "Retry")
    browser.confirm("is retried")
    assert (next(deliveries)[2], http("GET /api/queues/parked")["ready"]) == (b"invoice", 0)

    visit("/queues/a%2Frecords?tab=consumers")
    browser.find("td a[href$='cursor=0:1']")
    browser.click("td a", HTML)
    browser.find("h1", HTML)
    assert browser.texts("main img, main script") == []
    browser.click("button", "Close")
    browser.confirm()
    with pytest.raises(pika.exceptions.AMQPConnectionError):
        next(deliveries)


def test_amqp_queues_go_by_their_own_and_their_stored_names(cluster, channel, client, http, cli):
    channel.confirm_delivery()
    channel.queue_declare("jobs", durable=True)
    channel.queue_declare("=jobs", auto_delete=True)
    for name in "jobs", "jobs", "=jobs":
        channel.basic_publish("", name, "x")
    until(lambda: http("GET /api/queues/jobs")["ready"] == 2, "they are counted")
    stored, transient = http("GET /api/queues?q=jobs&sort=-ready")["queues"]["items"]
    assert (stored["name"], transient["name"], transient["stored_as"]) == ("jobs", "=jobs", None)
    assert '"\'=jobs"' in http("GET /queues?csv=queues")
    http("GET /api/queues?sort=depth", status=400)
    assert "shop" in http("DELETE /api/queues/jobs", status=404)["error"]["hint"]
    assert http(f"GET /api/queues/{stored['queue']}")["amqp_name"] == "jobs"
    assert ["/purge" in http(f"GET /queues/jobs?tab={tab}") for tab in ("", "delayed")] == [True, False]
    for tab in "", "/delayed", "/consumers", "/partitions", "/settings":
        assert "<title>jobs " in http(f"GET /topics/{stored['topic']}{tab}")
    for tab in "", "consumers", "bindings", "details":
        http(f"GET /queues/{quote(transient['queue'], safe='')}?tab={tab}")
    listed = {one["amqp_name"]: one["name"] for one in cli("queue", "list", "--vhost", "shop")}
    assert listed["jobs"] == stored["queue"]
    assert cli("queue", "purge", listed["=jobs"]) == {"purged": 1}
    assert "/shop/jobs" in Program(cluster.bootstrap).run("top", "--once").stdout
    channel.queue_declare("failed jobs", durable=True)
    target = http("GET /api/queues/failed%20jobs")["stored_as"]
    assert http("PATCH /api/queues/jobs", {"vhost": "shop", "dead_letters": "failed jobs"})["dead_letters"] == target
    assert cli("queue", "alter", "jobs", "--vhost", "shop", "--dead-letters", "failed jobs")["dead_letters"] == target
    client.queues.create("jobs")
    assert [http("POST /api/queues/jobs/purge", body)["purged"] for body in ({}, {"vhost": "shop"})] == [0, 2]


def test_commands_send_to_and_work_on_an_amqp_queue_by_its_own_name(cluster, channel, client, cli):
    channel.queue_declare("bills", durable=True)
    client.topics.create("bills")
    run = Program(cluster.bootstrap).run
    run("produce", "/shop/bills", "--delay=1d", stdin="later")
    assert [one["value"] for one in cli("delayed", "bills", "--vhost=shop")] == ["later"]
    assert cli("delayed", "bills") == []
    client.amqp.publish("", "bills", b"now", vhost="shop")
    assert run("work", "bills", "--vhost=shop", "-n1", "--", "cat").stdout == "now"


def test_a_delayed_exchange_goes_by_its_own_name(channel, client, http, cli):
    channel.exchange_declare("soon", "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
    client.amqp.publish("soon", "", b"held", properties={"headers": {"x-delay": 10**8}}, vhost="shop")
    (held,) = cli("delayed", "soon", "--exchange", "--vhost=shop")
    assert client.cancel(held["handle"])
    until(lambda: "soon" not in str(cli("queue", "list")), "it is no queue")
    until(lambda: ">soon<" in http("GET /topics?kind=queues"), "its topic is marked")
    assert "<title>soon " in http(f"GET /topics/{held['topic']}/delayed")


def test_saving_an_empty_cleanup_policy_unchanged_keeps_it(browser, visit, client, http):
    client.topics.create("archive", configs={"cleanup.policy": ""})
    visit("/topics/archive/settings")
    browser.driver.execute_script("document.body.id = 'before-reload'")
    browser.fill("main", **{"configs:max.message.bytes": "2MiB\n"})
    browser.confirm()
    browser.find("body:not(#before-reload)")
    client.topics.alter("archive", reset=["max.message.bytes"])
    for value, expected in ("", {"cleanup.policy": ""}), (None, {}), ("", {}):
        assert http("PATCH /api/topics/archive", {"configs": {"cleanup.policy": value}})["configs"] == expected


def test_a_page_of_long_names_stays_small(channel, http):
    channel.exchange_declare(name := '"' * 255, "topic")
    for number in range(50):
        channel.exchange_bind(name, name, name[number:])
    http(f"GET /exchanges?q={quote(name[0])}", status=307)
    assert len(http(f"GET /exchanges{http.headers['Location']}")) < 300_000


@pytest.mark.sweep(quick=0)
def test_edit_a_queue_and_take_single_dead_letters(browser, visit, client, http, cli):
    visit("/queues")
    browser.submit("Create queue", name="mail", max_length="9", max_running="0", fair_by="key", max_running_per_key="2")
    browser.find(".notice", "paused")
    assert client.queues.describe("mail").max_running_per_key == 2
    unfair = {"fair_by": "none", "max_running_per_key": "none"}
    browser.submit("Edit", lease="2m", max_length="none", max_running="none", rate="90/s", **unfair)
    browser.confirm()
    browser.find("td", "90/s")
    browser.find("td", "2 min")
    assert client.queues.describe("mail").max_length is None
    assert client.queues.describe("mail").fair_by is None
    with client.worker("mail") as worker:
        for number, value in enumerate("abcd", 1):
            http("POST /api/topics/mail/records", {"value": value})
            next(worker).reject(f"bounce {value}")
            until(lambda number=number: len(client.queues.peek("mail.dead")) == number, "it is dead")
    visit("/queues/mail?tab=dead&text=bounce+c")
    browser.click("summary button", "Delete")
    browser.confirm("is deleted")
    assert not client.queues.delete_dead_letter("mail.dead", 2)
    assert cli("queue", "retry-dead-letter", "mail.dead", "1") == {"retried": True}
    with pytest.raises(quorumlog.InvalidRequest, match="not a dead letter"):
        client.queues.delete_dead_letter("mail", 4)
    assert [[one.value for one in client.queues.peek(name)] for name in ("mail", "mail.dead")] == [[b"b"], [b"a", b"d"]]


def test_attach_a_following_queue_and_edit_its_tags(client, http):
    client.topics.create("tagged", partitions=1)
    http("POST /api/queues", {"name": "europe", "topic": "tagged", "tags": "de, fr", "follow_retention": True})
    assert ((queue := client.queues.describe("europe")).tags, queue.follow_retention) == (("de", "fr"), True)
    for tags in ["a,b"], ["none"], None:
        assert http("PATCH /api/queues/europe", {"tags": tags})["tags"] == (tags or [])
    for tags in "a,,b", [1], {"a": 1}:
        http("PATCH /api/queues/europe", {"tags": tags}, 400)


def test_delayed_messages_and_schedules(browser, visit, client, http, cli):
    client.topics.create("later", partitions=3)
    with client.producer() as producer:
        for n in range(60):
            producer.send("later", f"due {n}.", at=4e9 - n, partition=n % 3)
    visit("/topics/later/delayed")
    browser.click("#more")
    browser.find("#progress", "60 shown")
    browser.click("summary button", "Cancel")
    browser.confirm("is cancelled")
    first = client.delayed("later", limit=7)
    listed = first + client.delayed("later", after=first[-1])
    assert [one.value for one in listed] == [b"due %d." % n for n in range(58, -1, -1)]
    assert [one["handle"] for one in cli("delayed", "later")] == [one.handle for one in listed]

    visit("/schedules")
    browser.submit("Create schedule", "created", name="leap", topic="later", cron="0 0 29 2 *", key="k", value="<b>")
    browser.click("td button", "Pause")
    browser.find(".badge", "paused")
    browser.submit("Edit", "is saved", zone="Asia/Tokyo")
    browser.click("button", "Run now")
    browser.confirm("is sent")
    assert [(one.zone, one.paused) for one in client.schedules.list()] == [("Asia/Tokyo", True)]
    assert [(one["key"], one["value"]) for one in http("GET /api/topics/later/records")["records"]] == [("k", "<b>")]


def test_page_back_decode_and_download_messages(browser, visit, client, tmp_path):
    client.topics.create("people")
    packed = b"\x82\xa2id\xcf" + b"\xff" * 8 + b"\xa1a\xdc\x00\x03\xff\xc0\xd9\x02\xc3\xbc"
    sent = [json.dumps({"name": "Müller", "pad": "x" * 300}), *map(str, range(60))]
    with client.producer() as producer:
        for value in *sent, packed:
            producer.send("people", value)
    visit("/topics/people")
    browser.click("summary", "hex")
    assert json.loads(browser.find("pre", "id").text) == {"id": 2**64 - 1, "a": [-1, None, "ü"]}
    browser.click("#older")
    browser.find("summary", "Müller")
    browser.driver.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)})
    browser.click("#download")
    saved = tmp_path / "people.jsonl"
    *texts, last = map(json.loads, until(lambda: saved.exists() and saved.read_text(), "it is saved").splitlines())
    assert ([one["value"] for one in texts], base64.b64decode(last["value_base64"])) == (sent, packed)


def test_the_messagepack_reader_on_random_and_damaged_values(browser, visit):
    rng = random.Random(1)
    values, whole = zip(*(random_packed(rng) for _ in range(2000)), strict=True)
    invalid = [one[: rng.randrange(len(one))] for one in whole] + [one + b"\0" for one in whole]
    invalid += [b"\x91" * 100_000 + b"\0", b"\xdd\xff\xff\xff\xff", b"\xc1", b"\xa1\xff"]
    damaged = [bytes(rng.randrange(256) if rng.random() < 0.1 else byte for byte in one) for one in whole * 5]
    script = """const [{ msgpackToJson }, { bytesOf, prettyJson }] = await Promise.all(
            [import("/static/msgpack.js"), import("/static/formats.js")]);
        return arguments[0].map((value_base64) => msgpackToJson(bytesOf({ value_base64 }, "value")))
            .map((text) => text && prettyJson(text).textContent)"""

    def shown(inputs):
        return browser.driver.execute_script(script, [base64.b64encode(one).decode() for one in inputs])

    visit("/topics")
    assert tuple(map(json.loads, shown(whole))) == values
    assert set(shown(invalid)) == {None}
    assert any(shown(damaged))  # and none throws


def test_users_permissions_and_quotas(browser, visit, client, http):
    visit("/users")
    browser.submit("Create user", name="ann", password="secret", repeated="secret")
    browser.click("td a", "0 ACLs")
    browser.submit("Add permission", principal="ann", name="/shop/*")
    browser.confirm("are added")
    browser.click("button", "Remove")
    browser.confirm("is removed")
    assert client.acls.list() == sorted(quorumlog.Acl.for_role("ann", "reader", None, "/shop/", True))[1:]
    visit("/quotas")
    browser.submit("Set quota", "quota is set", user="ann", fetch_bytes="1MB")
    browser.submit("Set limit", "limit is set", team="shop", maximum="70")
    assert (client.quotas.list()[0].fetch_bytes, client.limits.teams()[0].maximum) == (10**6, 70)
    http("POST /api/quotas", {"requests": "many"}, 400)
    visit("/acls")
    browser.submit("Turn permissions on", admin="ann")
    browser.confirm()
    browser.find(".login")
