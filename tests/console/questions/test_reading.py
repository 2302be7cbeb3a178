"""Searches by time, the live tail, deleting a topic that is in use, and figures that must not mislead."""

import json
import shutil
from datetime import datetime

import pytest

from tests.harness.waiting import until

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
    shown = browser.driver.execute_script("return [...rows.children].map((one) => one.record)")
    assert values(shown) == ["at 30", "at 20"]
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


def test_deleting_an_archived_topic_names_its_readers_and_the_files_that_stay(client, run, visit, browser, tmp_path):
    client.topics.create("audited")
    with client.producer() as producer:
        producer.send("audited", "secret")
    folder = tmp_path / "data lake" / "audited"
    run("archive run", str(folder.parent), "audited", "--until-idle")
    with client.consumer("audited", group="auditor") as consumer:
        until(lambda: consumer.poll(timeout=0.1), "the group has read the record")
        consumer.commit()
        visit("/topics/audited/settings")
        browser.click("button", "Delete topic")
        question = browser.find("#consequence").text
        assert "'auditor' (1 consumer)" in question
        assert "archiver" in question
        assert f"'{folder}/'" in question
        browser.confirm(toast=f"{folder}/")
    assert list(tmp_path.rglob("*.parquet"))
    shutil.rmtree(folder)
    assert not list(tmp_path.rglob("*.parquet"))


@pytest.fixture
def newcomer(client, http, visit, browser):
    """Logs in as a new user. One who has looked lately judges groups over 30 seconds, instead of 3."""
    client.users.create("newcomer", "a long password")
    http("POST /api/session", {"user": "newcomer", "password": "a long password"})
    name, _, token = http.headers["set-cookie"].partition(";")[0].partition("=")
    visit("/static/logo.svg")
    browser.driver.add_cookie({"name": name, "value": token, "path": "/"})
    yield
    visit("/static/logo.svg")
    browser.driver.delete_all_cookies()
    client.users.delete("newcomer")


@pytest.mark.usefixtures("newcomer")
def test_a_hung_group_reads_stuck_and_a_limit_has_one_unit(client, run, visit, browser):
    client.topics.create("hung.orders")
    client.limits.set(prefix="hung.", stored_bytes=10_000)
    with client.producer(compression=None) as producer:
        producer.send("hung.orders", "x" * 12_000)
    with client.consumer("hung.orders", group="hung", commit="manual") as consumer:
        until(lambda: consumer.poll(timeout=0.1), "the member has its partition")
        visit("/groups/hung")
        browser.find(".stat", "Stuck")
        visit("/groups?q=hung")
        browser.find(".badge", "stuck")
        assert "hung, stuck" in run("group describe hung")
    until(lambda: any(one.count for one in client.limits.teams() if one.team == "hung."), "the bytes are counted")
    visit("/quotas")
    used, maximum = browser.find("tr", "hung.").find_elements("css selector", ".number")
    assert (used.text[:2], used.text[-2:], maximum.text) == ("12", "kB", "10kB")
    client.topics.delete("hung.orders")
