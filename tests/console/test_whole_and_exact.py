"""Searches and downloads are whole, counts agree with the cluster, and text stays as it was typed."""

import json
import os
import socket
import unicodedata
from contextlib import closing, contextmanager
from http.client import HTTPConnection, IncompleteRead
from zoneinfo import ZoneInfo

import pytest

import quorumlog
from quorumlog.common.findings.archives import GROUP_PREFIX
from quorumlog.console.search import BYTES_MAX, RECORDS_MAX
from tests.harness.cluster import Cluster
from tests.harness.programs import InProcessProgram
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as cluster:
        yield cluster


def send(client, topic, values, **options):
    with client.producer() as producer:
        producer.send_many(topic, values=values, **options)


def reject(client, queue, errors):
    send(client, queue, errors)
    with client.worker(queue, prefetch=100) as worker:
        for _ in errors:
            job = worker.get()
            job.reject(reason=job.value.decode())


def download(browser, folder, name):
    browser.driver.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(folder)})
    browser.click("#download")
    saved = folder / f"{name}.jsonl"
    lines = until(lambda: saved.exists() and saved.read_text(), "it is saved").splitlines()
    return [json.loads(line)["value"] for line in lines]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("count", "size"), [(BYTES_MAX // 500_000 + 20, 500_000), (RECORDS_MAX + 5000, 1)], ids=["bytes", "records"]
)
def test_a_search_goes_on_past_a_request_and_its_download_has_every_match(
    browser, visit, client, tmp_path, name, count, size
):
    client.queues.create(name)
    matches = [f"match {number}" for number in range(1207)]
    send(client, name, ["oldest needle", *matches, *["x" * size] * count, "newest pin"])
    for page, wanted in (f"/topics/{name}?text=needle", "oldest needle"), (f"/queues/{name}?text=pin", "newest pin"):
        visit(page)

        def is_found(wanted=wanted):
            assert not browser.driver.execute_script("return document.querySelector('#no-records').checkVisibility()")
            return wanted in "".join(browser.texts("#rows"))

        until(is_found, "the search has got there", 0.1)
    for section in "topics", "queues":
        visit(f"/{section}/{name}?text=match&from=start")
        browser.find("#progress", "more may match")
        (folder := tmp_path / section).mkdir()
        assert download(browser, folder, name) == matches


def test_a_download_ends_where_the_topic_did_and_breaks_if_it_cannot(client, http):
    client.topics.create("large")
    count = 3000
    send(client, "large", [b"x" * 10_000] * count)  # more than the sockets hold

    @contextmanager
    def begin():
        with closing(HTTPConnection(http.address, timeout=60)) as connection:
            connection.request("GET", "/api/topics/large/records?download=jsonl")
            yield connection.getresponse()

    with begin() as response:
        send(client, "large", ["later"])
        assert len(response.read().splitlines()) == count
    with begin() as response:
        client.topics.delete("large")
        with pytest.raises(IncompleteRead) as broken:
            response.read()
    assert "error" in json.loads(broken.value.partial.splitlines()[-1])
    http("GET /api/topics/large/records?download=jsonl", status=404)


def test_queues_that_share_dead_letters_count_their_own(browser, visit, client, http, cluster):
    for name in "bills", "mails":
        client.queues.create(name, dead_letters="failed")
    reject(client, "bills", ["Timeout in the database", "Timeout", "no such customer"])
    reject(client, "mails", ["bounced"])

    def counts():
        listed = http("GET /api/queues")["queues"]["items"]
        return {one["name"]: (one["ready"], one["dead"]) for one in listed if one["name"] in expected}

    expected = {"bills": (0, 3), "mails": (0, 1), "failed": (4, 0)}
    until(lambda: counts() == expected, "all are dead")
    program = InProcessProgram(cluster.bootstrap)
    assert program.json("queue", "describe", "mails")["dead"] == 1
    assert {one["name"]: one["dead"] for one in program.json("queue", "list")}["bills"] == 3
    visit("/queues/mails?tab=dead")
    browser.find(".stat", "Dead1")
    browser.find("#progress", "1 shown")
    visit("/queues/bills?tab=dead")
    browser.fill("#search", error_text="timeOUT\n")
    browser.find("#progress", "2 shown")
    browser.click("#groups tr:last-child button", "Show")
    browser.find("#progress", "1 shown")


def test_a_download_has_every_delayed_message(client, http):
    client.topics.create("later", partitions=2)
    with client.producer() as producer:
        for number in range(120):
            producer.send("later", str(number), delay=3600 + number % 3)
    lines = http("GET /api/topics/later/delayed?download=jsonl").splitlines()
    assert sorted(int(json.loads(line)["value"]) for line in lines) == list(range(120))
    assert "incomplete" not in http.headers["content-disposition"]


def test_a_download_from_a_time_leaves_out_earlier_records_that_arrived_late(client, http):
    client.topics.create("sales", partitions=1)
    with client.producer() as producer:
        for second in 10, 30, 19, 20:
            producer.send("sales", str(second), timestamp=float(second))
    lines = http("GET /api/topics/sales/records?download=jsonl&from=@20").splitlines()
    assert [json.loads(line)["value"] for line in lines] == ["30", "20"]


def test_a_download_tells_of_unreadable_values_after_its_first_page(client, http):
    client.topics.create("mixed", partitions=1)
    send(client, "mixed", ['{"n": 1}'] * 1500 + ["plain text", '{"n": 1}'])
    *records, last = map(json.loads, http("GET /api/topics/mixed/records?download=jsonl&field=n=1").splitlines())
    assert (len(records), last["error"]["code"]) == (1501, "INCOMPLETE")


@pytest.mark.sweep(quick=0)
def test_a_deleted_exchange_and_an_archivers_group_are_shown_as_such(browser, visit, client):
    client.amqp.declare_exchange("graveyard", "fanout")
    client.amqp.declare_queue("mortal", arguments={"x-dead-letter-exchange": "graveyard"})
    visit("/queues/mortal?tab=dead")
    browser.find("#live a", "graveyard")
    client.amqp.delete_exchange("graveyard")
    browser.find("#live .notice", "graveyard")
    assert "graveyard" not in browser.texts("#live a")
    visit("/queues")
    browser.find(".badge.bad", "DLX")

    client.topics.create("kept")
    client.groups.reset(f"{GROUP_PREFIX}0123", "kept", to="earliest")
    visit("/groups")
    browser.find("tr .badge", "archiver")


@pytest.mark.sweep(quick=0)
def test_forms_take_the_names_of_amqp_queues_and_schedules_show_their_zone(browser, visit, client):
    name = "night jobs: é "
    client.amqp.declare_queue(name)
    browser.driver.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Tokyo"})
    visit("/schedules")
    browser.submit("Create schedule", "created", name="nightly", topic=name, cron="0 3 * * *", zone="Europe/Berlin")
    row = browser.find("tr", "nightly").get_attribute("textContent")
    (schedule,) = client.schedules.list()
    for part in name, "03:00:00 CE", f"{schedule.next_run.astimezone(ZoneInfo('Asia/Tokyo')):%Y-%m-%d %H:%M}":
        assert part in row
    browser.click("button", "Run now")
    browser.confirm("sent")
    browser.find("tr td:nth-child(4)", " CE")  # the last run

    client.queues.create("source")
    reject(client, "source", ["failed"])
    visit("/queues/source?tab=dead")
    browser.find("#progress", "1 shown")
    browser.submit("Redrive dead letters", to=name)
    browser.find("#question", "1 dead letter")
    browser.confirm("redriven: 1")
    assert client.activity.queues(name)[0].ready == 2  # with the schedule's


def test_a_key_is_found_despite_its_spaces_and_accents(browser, visit, client):
    client.topics.create("cafes")
    decomposed = unicodedata.normalize("NFD", "café")
    with client.producer() as producer:
        for key, value in ("padded ", "first"), (decomposed, "second"), ("twin", "third"), ("twin ", "fourth"):
            producer.send("cafes", value, key=key)
    visit("/topics/cafes")
    for typed, value in ("padded", "first"), ("café", "second"), ("twin", "third"):
        browser.fill("#search", key=f"{typed}\n")
        browser.find("#rows", value)
        browser.find("#progress", "1 shown")
    browser.click("#similar button", "twin")
    browser.find("#rows", "fourth")
    browser.fill("#search", key="", text="CAFÉ\n")
    browser.find("#rows", "second")


def test_connections_are_found_by_host_and_process(browser, visit, cluster):
    with quorumlog.connect(cluster.bootstrap, client_id="needle") as client:
        client.topics.list()
        for wanted in os.getpid(), socket.gethostname():
            visit(f"/connections?q={wanted}")
            browser.find("tr", "needle")


@pytest.mark.sweep(quick=0)
def test_errors_keep_the_page_and_use_its_words(browser, visit):
    visit("/mqtt/sessions")
    browser.fill("#search", offline_for="a_while\n")
    text = browser.find("#search + .notice", "a_while").text
    assert "Offline for" in text
    assert "offline_for" not in text
    visit("/mqtt/retained")
    browser.fill("#search", filter="a/#/b\n")
    browser.find("#search + .notice", "a/#/b")
    browser.fill("#search", filter="a/#\n")
    until(lambda: "filter=a" in browser.driver.current_url, "a good search goes on")

    visit("/queues")
    browser.submit("Create queue", name="fussy", max_attempts="max_length")
    notice = browser.find("dialog[open] .notice", "'max_length'")
    assert notice.text.startswith("“Attempts”")
    style = "return getComputedStyle(arguments[0], '::first-letter').textTransform"
    assert browser.driver.execute_script(style, notice) == "none"


def test_sizes_are_shown_as_they_were_typed(browser, visit, client):
    client.topics.create("sized", configs={"retention.bytes": "10GB"})
    client.limits.set(prefix="sized", stored_bytes=10**10)
    visit("/topics/sized/settings")
    assert browser.find("[name='configs:retention.bytes']").get_attribute("value") == "10GB"
    visit("/quotas")
    browser.find("tr", "10GB").find_element("css selector", "[data-open]").click()
    assert browser.find("dialog[open] [name=maximum]").get_attribute("value") == "10GB"
    preview = """const { ask } = await import("/static/dialogs.js"); ask("Drain?", "", [{ size_bytes: 3 * 2 ** 30 }])"""
    browser.driver.execute_script(f"(async () => {{ {preview} }})()")
    browser.find("#preview", "3.0 GiB")
