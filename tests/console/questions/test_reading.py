"""Searches by time, the live tail, deleting a topic that is in use, and figures that must not mislead."""

import json
from datetime import datetime

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

NOON = datetime(2026, 1, 31, 12).timestamp()  # local, as in the browser


def values(records):
    return [one["value"] for one in records]


def test_a_period_has_the_records_of_the_command_line_and_a_tail_follows_a_new_topic(client, http, run, visit, browser):
    client.topics.create("late")
    with client.producer() as producer:
        for second in 10, 30, 19, 45, 20, 40:
            producer.send("late", f"at {second}", timestamp=NOON + second)
    period = "from=time&time=2026-01-31T12:00:20&until=time&until_time=2026-01-31T12:00:40"
    visit(f"/topics/late?{period}")
    browser.find("#progress", "2 shown")
    assert browser.driver.execute_script("return [...rows.children].map((one) => one.record.value)") == [
        "at 30",
        "at 20",
    ]
    download = browser.find("#download").get_attribute("href").partition(http.address)[2]
    printed = run(f"consume late -o @{NOON + 20} --until @{NOON + 40} --output json")
    assert list(map(json.loads, http(f"GET {download}").splitlines())) == list(map(json.loads, printed.splitlines()))

    records = "GET /api/topics/late/records"
    assert values(http(f"{records}?from=@{NOON + 20}")["records"]) == ["at 30", "at 45", "at 20", "at 40"]
    assert values(http(f"{records}?from=newest&until=@{NOON + 20}")["records"]) == ["at 19", "at 10"]
    assert values(http(f"{records}?from=1&until=3")["records"]) == ["at 30", "at 19"]
    http(f"{records}?from=@{NOON}&until=@{NOON}", status=400)
    bounded = http(f"{records}?until=end&limit=1")["cursor"]

    visit("/topics/late")
    browser.find("#progress", "6 shown")
    client.topics.delete("late")
    client.topics.create("late")
    with client.producer() as producer:
        for number in range(8):
            producer.send("late", f"new {number}")
    browser.click("#tail")
    browser.find("#gaps", "created again")
    browser.find("#progress", "8 shown")
    assert all("new" in text for text in browser.texts("#rows summary"))
    assert http(f"{records}?until=end&cursor={bounded}", status=409)["error"]["code"] == "TOPIC_RECREATED"
