"""Exactly what a question has shown goes, or the question comes again."""

import pytest

from tests.harness.waiting import WAIT, until
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def send(client, queue, count):
    with client.producer() as producer:
        producer.send_many(queue, values=["job"] * count)


def test_jobs_that_came_or_began_to_retry_after_the_question_do_not_go_unseen(client, browser, visit):
    client.queues.create("exact-jobs", backoff="1h")
    send(client, "exact-jobs", 1)
    visit("/queues/exact-jobs")
    browser.click("button", "Purge")
    browser.find("#question", "Purge 1 message")
    with client.worker("exact-jobs") as worker:
        worker.get(timeout=WAIT).nack()
    browser.confirm("Nothing was changed")
    assert client.queues.describe("exact-jobs").delayed == 1

    send(client, "exact-jobs", 2)
    browser.click("button", "Purge")
    browser.find("#consequence", "wait for a retry: 1")
    browser.confirm("purged: 2")

    send(client, "exact-jobs", 166)
    browser.click("button", "Delete queue")
    browser.find("#consequence", "166 open jobs")
    send(client, "exact-jobs", 500)
    browser.confirm()
    browser.find("#consequence", "666 open jobs")
    assert client.queues.describe("exact-jobs").ready == 666
    send(client, "exact-jobs", 5)  # a busy queue can still be deleted
    browser.confirm()
    until(lambda: "exact-jobs" not in [queue.name for queue in client.queues.list()])


def test_what_has_replaced_a_retained_message_or_joined_a_backlog_is_shown_first(cluster, client, browser, visit):
    def retain(payload):
        with Device("exact-lamp").open(cluster.mqtt_addresses[0]) as device:
            device.send("exact/lamp", payload, retain=True)

    with Device("exact-reader", clean_session=False).open(cluster.mqtt_addresses[0]) as device:
        device.subscribe("exact/#", 1)
    retain(b"\xff\x00")
    visit("/mqtt/retained?filter=exact/%23")
    browser.find("td", "ff 00")
    browser.click("td button", "Clear")
    browser.find("#preview", "ff 00")
    retain(b"a" * 600)
    browser.confirm()
    browser.find("#preview", "too large")
    retain(b"b" * 600)
    browser.confirm()
    browser.find("#consequence", "has changed")
    assert client.mqtt.clear_retained("exact/lamp") == 1
    browser.confirm("gone already")

    visit("/mqtt/sessions?prefix=exact-reader")
    browser.click("td button", "End")
    browser.find("#consequence", "up to 4 records")
    retain(b"on")
    until(lambda: client.mqtt.sessions(client_id="exact-reader")[0].backlog == 5)
    browser.confirm()
    browser.find("#consequence", "up to 5 records")
    browser.confirm("has ended")
    assert client.mqtt.sessions(client_id="exact-reader") == []
