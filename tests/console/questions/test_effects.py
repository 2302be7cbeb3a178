"""A question names what else changes with an action."""

import pytest

from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_a_policy_an_unbinding_and_a_shorter_queue_say_what_goes_with_them(browser, visit, client):
    amqp = client.amqp
    amqp.declare_exchange("effects-graveyard", "fanout", auto_delete=True)
    for name in "effects-orders", "effects-graves":
        amqp.declare_queue(name)
    amqp.bind("effects-graveyard", "effects-graves")
    amqp.set_policy("effects-keep", "^effects-orders", {"dead-letter-exchange": "effects-graveyard", "max-length": 9})

    visit("/policies")
    browser.submit(
        "Add policy", name="effects-slow", pattern="^effects-orders", priority="9", definition="expires=86400000"
    )
    browser.find("#consequence", "route of queue 'effects-orders' through exchange 'effects-graveyard'")
    browser.find("#consequence", "unused for 1 day")
    browser.find("#preview tr", "effects-ordersmax-length9")
    browser.click("#confirm button", "Cancel")

    visit("/exchanges?exchange=effects-graveyard")
    browser.click("button", "Unbind")
    browser.find("#consequence", "exchange 'effects-graveyard', which is auto-delete")
    browser.confirm("is removed")
    visit("/queues/effects-orders")
    browser.find(".notice", "dropped")

    client.queues.create("effects-mail", max_length=10, overflow="drop-head")
    for _ in range(5):
        amqp.publish("", "effects-mail", b"mail")
    visit("/queues/effects-mail")
    browser.submit("Edit", max_length="2")
    browser.find("#consequence", "dead-letter: 3 open jobs")
    assert browser.texts("#preview td")[1:] == ["max_length", "10", "2"]
    browser.confirm()
    until(lambda: client.queues.describe("effects-mail.dead").ready == 3, "they are dead letters")
