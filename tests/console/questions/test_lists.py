"""A link opens the rows that it has counted, and a message goes where its form says."""

import json

import confluent_kafka as ck
import pika
import pytest

from quorumlog.cli.main import main
from quorumlog.common.acls import Acl
from tests.harness.waiting import until
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_a_list_is_what_its_link_said(cluster, browser, visit, client, http):
    _acls_of_one_user(browser, visit, client)
    _letters_in_a_shared_queue(browser, visit, client)
    _jobs_that_count_as_delayed(browser, visit, client)
    client.amqp.create_vhost("lists")
    with pika.BlockingConnection(pika.URLParameters(f"{cluster.amqp_urls[0]}lists?heartbeat=0")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        _letters_from_before_an_exchange(browser, visit, client, channel)
        _a_job_in_a_retry_loop(browser, visit, client, channel)
    _the_policy_of_a_queue(browser, visit, client)
    _mqtt_consumers(cluster, browser, visit)
    _a_share_group(cluster, browser, visit, client)
    _schedules_of_two_virtual_hosts(browser, visit, client, http)


def _acls_of_one_user(browser, visit, client):
    for user in "lena", "lena2":
        client.users.create(user, "s3cret")
    client.acls.add([Acl("lena", "read", "topic", "maps"), Acl("lena2", "read", "topic", "lena.maps")])
    visit("/users?q=lena")
    browser.click("td a", "1 ACL")
    browser.find("p", "Only the ACLs of lena.")
    browser.fill("header", q="maps\n")
    browser.find("a[href='?q=maps']", "Show all")
    assert browser.texts("td b") == ["lena"]


def _letters_in_a_shared_queue(browser, visit, client):
    client.queues.create("undelivered")
    with client.producer() as producer:
        for name in "letters", "letters2":
            client.queues.create(name, dead_letters="undelivered")
            producer.send(name, f"from {name}.")
            with client.worker(name) as worker:
                worker.get(timeout=30).reject("no address")
    until(lambda: len(client.queues.peek("undelivered")) == 2, "both are dead")
    visit("/queues/undelivered")
    browser.click("#groups tr:last-child button", "Show")
    browser.find("#progress", "1 shown")
    visit("/queues?q=letters")
    browser.click("a.badge[href^='/queues/letters?']", "1")
    browser.find("#rows", "from letters.")
    browser.find("#progress", "1 shown")
    browser.click("button", "Purge dead letters")
    browser.find("#question", "1 message")
    browser.confirm("purged: 1")
    assert [one.value for one in client.queues.peek("undelivered")] == [b"from letters2."]


def _jobs_that_count_as_delayed(browser, visit, client):
    client.queues.create("calls")
    with client.producer() as producer:
        producer.send("calls", "busy")
        with client.worker("calls") as worker:
            worker.get(timeout=30).nack(delay=3600)
        producer.send("calls", "fresh")
    visit("/queues/calls?tab=delayed")
    browser.click("p a", "wait for a retry")
    browser.click("#search button")
    browser.find("#rows", "busy")
    browser.find("#progress", "1 shown")


def _the_policy_of_a_queue(browser, visit, client):
    client.amqp.set_policy("fragile2", "^fragile2$", {"max-length": 5}, vhost="lists")
    visit("/queues/fragile?vhost=lists")
    browser.click("a", "Edit policy")
    browser.find("h1", "Policies")
    assert browser.texts("td b") == ["fragile"]


def _reject(channel, queue, *, requeue):
    method = until(lambda: channel.basic_get(queue)[0], f"{queue} has a message")
    channel.basic_reject(method.delivery_tag, requeue=requeue)


def _letters_from_before_an_exchange(browser, visit, client, channel):
    channel.queue_declare("fragile", durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 0})
    channel.basic_publish("", "fragile", b"poison")
    _reject(channel, "fragile", requeue=True)
    holder = until(lambda: client.activity.queues("fragile", vhost="lists")[0].dead_letters, "it keeps the letter")
    until(lambda: client.queues.peek(holder), "the letter has arrived")
    client.amqp.set_policy("fragile", "^fragile$", {"dead-letter-exchange": "amq.fanout"}, vhost="lists")
    visit("/queues?vhost=lists")
    browser.click("a.badge", "1")
    browser.find("#live a", "amq.fanout")
    browser.find("#rows", "poison")
    browser.submit("Redrive dead letters")
    browser.find("#question", "1 dead letter")
    browser.confirm("redriven: 1")


def _a_job_in_a_retry_loop(browser, visit, client, channel):
    def to(queue):
        return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}

    channel.queue_declare("work", durable=True, arguments=to("wait"))
    channel.queue_declare("wait", durable=True, arguments=to("work") | {"x-message-ttl": 3_600_000})
    channel.basic_publish("", "work", b"again")
    _reject(channel, "work", requeue=False)
    visit("/queues/wait?vhost=lists")
    browser.find("#rows .badge", "waiting")
    assert browser.texts("#rows .badge.bad, #groups td") == []


def _mqtt_consumers(cluster, browser, visit):
    with Device("lamp").open(cluster.mqtt_addresses[0]) as lamp, Device("lamp2").open(cluster.mqtt_addresses[0]) as two:
        lamp.listen("lights/+")
        two.listen("lights/2")
        visit("/consumers?q=lamp")
        browser.find("td code", "lights/+")
        visit("/topics/mqtt/consumers")
        browser.click("td a[href$='=lamp']")
        browser.find("h1", "MQTT sessions")
        assert browser.texts("td b") == ["lamp"]


def _a_share_group(cluster, browser, visit, client):
    client.topics.create("tickets", partitions=1)
    with ck.ShareConsumer({"bootstrap.servers": cluster.kafka_bootstrap, "group.id": "help desk"}) as consumer:
        consumer.subscribe(["tickets"])

        def has_joined():
            consumer.poll(0.1)
            return any(queue.topic == "tickets" for queue in client.activity.queues())

        until(has_joined, "the group has its queue")
    visit("/topics/tickets/consumers")
    assert browser.texts("td .badge") == ["share group"]
    browser.click("td a", "help desk")
    browser.find("h1", "help_desk.tickets")


def _schedules_of_two_virtual_hosts(browser, visit, client, http):
    for vhost in "lists", "lists2":
        client.amqp.create_vhost(vhost)
        client.amqp.declare_queue("digests", vhost=vhost)
        record = {"value": "run", "key": f"key of {vhost}.", "headers": {"tenant": vhost}}
        http("POST /api/schedules", {"name": "digest", "topic": "digests", "vhost": vhost, "cron": "@yearly"} | record)
    visit("/schedules?q=lists2")
    row = browser.find("tbody").text
    assert all(part in row for part in ("in lists2", "key of lists2.", "tenant=lists2"))
    browser.click("td button", "Delete")
    browser.find("#question", "virtual host lists2")
    browser.confirm("deleted")
    assert [one["vhost"] for one in http("GET /api/schedules?q=digest")["schedules"]["items"]] == ["lists"]


def test_a_message_goes_where_its_form_says(cluster, browser, visit, client, http, tmp_path):
    client.topics.create("parcels", partitions=1)
    for name, tags in {"parcels-eu": ["de", "fr"], "parcels-fr": ["fr"], "parcels-all": None}.items():
        client.queues.create(name, topic="parcels", tags=tags)
    client.groups.reset("customs", "parcels", to="earliest")
    dry_run = {"value": "wine", "tag": "fr", "dry_run": True}
    until(lambda: "customs" in str(http("POST /api/queues/parcels-eu/records", dry_run)), "the topic knows its group")
    visit("/queues/parcels-eu")
    browser.click("button", "Send message")
    browser.find("#send a", "parcels")
    assert "parcels-fr" not in browser.find("#send .foreseen", "parcels-all").text
    browser.fill("#send", tag="fr", value="wine")
    assert "customs" in browser.find("#send .foreseen", "parcels-fr").text
    browser.click("#send .primary")
    browser.find("#toast", "topic parcels")
    browser.find("#rows", "wine")

    (file := tmp_path / "parcels.txt").write_text("cheese\n")
    assert [main(["produce", name, str(file), "-b", cluster.bootstrap]) for name in ("parcels-fr", "parcels-eu")] == [
        0,
        1,
    ]
    assert [one.value for one in client.queues.peek("parcels-fr")] == [b"wine", b"cheese"]
    assert [one for one in cluster.node(1).status().refusals if "parcels" in one.message] == []


def test_a_schedule_is_found_by_the_name_that_it_was_put_with(client, run):
    client.topics.create("chores", partitions=1)
    for room in "attic", "cellar":
        client.queues.create(room, topic="chores", tags=[room])
    client.amqp.create_vhost("house")
    client.amqp.declare_queue("garden", vhost="house")
    for queue in "attic", "garden --vhost house":
        run(f"schedule put sweep {queue} now --cron @yearly")
    run("schedule delete sweep cellar", code=1)
    for queue in "attic", "garden --vhost house":
        run(f"schedule pause sweep {queue}")
        assert [one["paused"] for one in json.loads(run(f"schedule list {queue} --output json"))] == [True]
        run(f"schedule delete sweep {queue}")
    assert "sweep" not in [one.name for one in client.schedules.list()]
