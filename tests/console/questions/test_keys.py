"""An operator sees which keys keep a fair queue busy."""

import json

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_the_command_and_the_console_show_the_keys(browser, visit, client, run):
    client.queues.create("tenants", fair_by="key", partitions=2)
    with client.producer() as producer:
        producer.send("tenants", b"job", key="refused").result()
        with client.worker("tenants") as worker:
            worker.get(timeout=30).release(delay="1h", pause="key").result()
        for key in [b"<b>big</b>\x1b\xff"] * 7 + [b"small"]:
            producer.send("tenants", b"job", key=key)
    keys = json.loads(run("queue describe tenants --output json"))["keys"]
    assert [(one["key"], one["waiting"], one["paused_for"] > 3000) for one in keys] == [
        ("<b>big</b>\x1b\\xff", 7, False),
        ("small", 1, False),
        ("refused", 0, True),
    ]
    printed = run("queue describe tenants")
    assert "refused" in printed
    assert "\x1b" not in printed
    visit("/queues/tenants")
    browser.click("nav a", "Keys")
    browser.find("#keys td", "<b>big</b>")
    assert browser.texts("#keys td:nth-child(2)") == ["7", "1", "0"]
    browser.click("button", "End all pauses")
    browser.confirm("Pauses ended: 1")
    assert client.queues.describe("tenants").paused_keys == 0
