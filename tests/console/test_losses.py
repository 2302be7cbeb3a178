"""The command line and the console destroy what they name, and more only as confirmed."""

import json

import pytest

from quorumlog.cli.main import main
from quorumlog.node.metadata.mqtt_topics import NEW_CONFIGS
from tests.harness.cluster import Cluster
from tests.harness.waiting import WAIT, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3) as cluster:
        yield cluster


@pytest.fixture
def cli(cluster, capfd):
    def run(line, *more, code=0):
        result = main([*line.split(), *more, "--output", "json", "-b", cluster.bootstrap])
        printed = capfd.readouterr()
        assert result == code, printed
        return json.loads(printed.out)

    return run


def send(client, topic, count, **options):
    with client.producer() as producer:
        for _ in range(count):
            producer.send(topic, b"message", **options)


def unnamed(preview):
    return {(row["kind"], row["name"]): row["count"] for row in preview["losses"] if not row["named"]}


@pytest.mark.main_path
def test_a_confirmation_covers_only_what_was_shown(client, cli, http):
    client.topics.create("orders")
    send(client, "orders", 10)
    assert cli("topic delete orders --dry-run")["confirm"] is None
    client.queues.create("invoices", topic="orders")
    shown = cli("topic delete orders", code=1)
    assert unnamed(shown) == {("definition", "invoices"): 1, ("jobs", "invoices"): 10}
    in_console = http("DELETE /api/topics/orders?dry_run=true")
    assert (in_console["losses"], in_console["confirm"]) == (shown["losses"], shown["confirm"])
    assert http("DELETE /api/topics/orders", status=409)["error"]["confirm"] == shown["confirm"]
    cli("topic delete orders --confirm 1000", code=1)  # a number alone covers no queue

    client.schedules.put("nightly", "orders", b"run", cron="0 0 1 1 *")
    shown = cli("topic delete orders --confirm", shown["confirm"], code=1)
    assert ("schedules", "orders") in unnamed(shown)
    send(client, "orders", 1)
    with_room = cli("topic delete orders --confirm", shown["confirm"], code=1)["confirm"]
    send(client, "orders", 1)
    assert http("DELETE /api/topics/orders", {"confirm": with_room})["deleted"]


def test_lowered_limits_need_confirming_only_if_messages_go(client, cli, http):
    client.topics.create("events")
    client.queues.create("mail")
    for topic in "events", "mail":
        send(client, topic, 5)
    cli("topic alter events -c retention.ms=1h")
    assert unnamed(cli("topic alter events -c retention.ms=30", code=1)) == {("records", "events"): 5}
    http("PATCH /api/topics/events", {"configs": {"retention.ms": "30"}}, 409)
    assert client.topics.describe("events").configs["retention.ms"] == "3600000"
    cli("topic alter events -c retention.ms=30 --confirm 5")

    cli("queue alter mail --max-length 2")  # it only refuses new messages
    assert unnamed(cli("queue alter mail --overflow drop-head", code=1)) == {("jobs", "mail"): 3}
    http("PATCH /api/queues/mail", {"ttl": "1s"}, 409)
    assert client.queues.describe("mail").ready == 5

    client.amqp.declare_queue("stored")
    client.amqp.declare_queue("stream", arguments={"x-queue-type": "stream"})
    for name in ("stored", "stream") * 3:
        client.amqp.publish("", name, b"message")
    refused = cli("amqp set-policy short ^st", '{"max-length": 1}', "--apply-to", "classic_queues", code=1)
    assert unnamed(refused) == {("jobs", "stored"): 2}
    policy = {"name": "short", "pattern": "^st", "definition": {"max-age": "1s"}, "apply_to": "streams"}
    assert unnamed(http("POST /api/amqp/policies", policy, 409)["error"]) == {("records", "stream"): 3}
    assert client.amqp.describe().policies == []


def test_routes_of_others_and_delayed_messages_need_confirming(client, cli, http):
    amqp = client.amqp
    amqp.create_vhost("shop")
    amqp.declare_exchange("failures", "fanout", vhost="shop")
    amqp.declare_exchange("front", arguments={"alternate-exchange": "failures"}, vhost="shop")
    amqp.declare_exchange("later", "x-delayed-message", arguments={"x-delayed-type": "direct"}, vhost="shop")
    amqp.declare_queue("failed", vhost="shop")
    amqp.declare_queue("work", arguments={"x-dead-letter-exchange": "failures"}, vhost="shop")
    amqp.bind("failures", "failed", vhost="shop")
    amqp.bind("later", "work", "work", vhost="shop")
    amqp.publish("later", "work", b"m", properties={"headers": {"x-delay": 3_600_000}}, vhost="shop")
    for command in "queue delete failed", "amqp delete-exchange failures":
        kinds = {kind for kind, _ in unnamed(cli(f"{command} --vhost shop", code=1))}
        assert kinds == {"dead_letter_route", "alternate_route"}
    http("DELETE /api/amqp/exchanges", {"vhost": "shop", "name": "later"}, 409)
    cli("queue delete work --vhost shop")
    cli("amqp delete-exchange front --vhost shop")
    cli("queue delete failed --vhost shop")
    assert unnamed(cli("amqp delete-vhost shop", code=1)) == {("delayed", "/shop/later"): 1}
    cli("amqp delete-vhost shop --confirm 1")


def test_the_clusters_own_topics_and_an_archivers_group_are_guarded(client, cli, http):
    client.topics.create("mqtt.retained", configs=NEW_CONFIGS["mqtt.retained"])
    assert unnamed(cli("topic delete mqtt.retained --confirm 100", code=1)) == {("guarded", "mqtt.retained"): None}
    client.topics.create("logs")
    send(client, "logs", 4)
    for group in "audit", "quorumlog-archive-x":
        cli(f"group reset {group} -t logs --to 1")
    assert [row["count"] for row in cli("group reset audit -t logs --to 3 --dry-run")["losses"]] == [2]
    assert [row["count"] for row in http("DELETE /api/groups/audit", {"dry_run": True})["losses"]] == [3]
    cli("group delete audit")
    cli("group reset quorumlog-archive-x -t logs --to end", code=1)
    assert unnamed(cli("topic delete-records logs --before 3", code=1)) == {("unarchived", "quorumlog-archive-x"): 2}
    cli("group delete quorumlog-archive-x --confirm", cli("group delete quorumlog-archive-x", code=1)["confirm"])


def test_a_purge_spares_retrying_jobs_and_dry_runs_change_nothing(client, cli, http):
    client.queues.create("jobs", backoff="1h")
    send(client, "jobs", 1)
    with client.worker("jobs") as worker:
        worker.get(timeout=WAIT).nack()
    send(client, "jobs", 2)
    with client.producer() as producer:
        handle = producer.send("jobs", b"later", delay="1h").result().handle
    client.schedules.put("yearly", "jobs", b"run", cron="0 0 1 1 *")
    client.users.create("ann", "a long password")
    cli("acl add ann --role reader --topic jobs")
    cli("user set-permissions ann a b c")
    cli("quota set ann --requests 1000")
    cli("limit set --prefix jo --queues 5")
    client.amqp.declare_queue("bound")
    client.amqp.bind("amq.fanout", "bound")

    def state():
        counts = client.queues.describe("jobs")
        settings = client.acls.list(), client.users.list(), client.quotas.list(), client.limits.teams()
        access = client.acls.enabled(), cli("user permissions"), client.amqp.describe().bindings
        return counts.ready, counts.delayed, counts.ttl, client.schedules.list("jobs"), settings, access

    before = state()
    assert [row["count"] for row in cli("queue purge jobs --delayed --dry-run")["losses"]] == [2, 1, 1]
    assert cli("cancel --dry-run", handle)[0]["cancelled"]
    for command in (
        *("queue delete jobs", "queue alter jobs --ttl 1s", "schedule delete yearly", "user delete ann"),
        *("acl remove ann --role reader --topic jobs", "user clear-permissions ann", "quota delete ann"),
        *("limit set --prefix jo --queues 1", "limit delete --prefix jo"),
        *("acl add ann --role admin --cluster", "acl enable --admin root", "user set-tags ann administrator"),
    ):
        cli(f"{command} --dry-run")
    assert cli("schedule put yearly jobs other --cron @daily --dry-run")["replaces"]["cron"] == "0 0 1 1 *"
    assert cli("schedule put daily jobs other --cron @daily --dry-run")["replaces"] is None
    assert http("DELETE /api/schedules/jobs/yearly", {"dry_run": True})["schedule"]["cron"] == "0 0 1 1 *"
    assert http(f"DELETE /api/delayed/{handle}", {"dry_run": True}) == {"cancelled": False, "dry_run": True}
    assert cli("user set-permissions ann .* .* .* --dry-run")["replaces"][0]["read"] == "c"
    (binding,) = (one for one in http("GET /api/amqp")["bindings"]["items"] if one["destination"] == "bound")
    assert http(f"DELETE /api/amqp/bindings/{binding['id']}", {"dry_run": True})["binding"]["id"] == binding["id"]
    assert http("DELETE /api/quotas", {"user": "ann", "dry_run": True})["quota"]["requests"] == 1000
    role = {"principal": "ann", "operation": "reader", "name": "jobs", "dry_run": True}
    assert {one["resource_type"] for one in http("DELETE /api/acls", role)["changes"]} == {"topic"}
    assert not http("POST /api/acls/enable", {"admin": "ann", "dry_run": True})["enabled"]
    user = http("DELETE /api/users/ann", {"dry_run": True})
    assert (user["acls"], user["grants"]) == (1, 1)
    http("DELETE /api/users/nobody", {"dry_run": True}, 400)
    http("DELETE /api/users/ann", {"dryrun": True}, 400)
    # An iterator is sent in chunks, without a Content-Length.
    assert http("DELETE /api/users/ann", iter([b'{"dry_run": true}'])) == user
    as_text = {"Content-Type": "text/plain"}
    http("DELETE /api/users/ann", iter([b"dry_run=true"]), 415, as_text)
    assert http("DELETE /api/users/ann?dry_run=true", iter([]), headers=as_text) == user
    assert state() == before
    assert http("POST /api/queues/jobs/purge", {"text": "message", "dry_run": True})["purged"] == 2
    assert [cli(f"queue purge jobs {option}")["purged"] for option in ("", "--retrying", "--delayed")] == [2, 1, 1]
    http(f"DELETE /api/delayed/{handle}", {"dry_run": True}, 409)

    send(client, "jobs", 1)
    with client.worker("jobs") as worker:
        worker.get(timeout=WAIT).reject()
    (letter,) = until(lambda: client.queues.peek("jobs.dead"))
    place = {"partition": letter.partition, "offset": letter.offset}
    assert http("POST /api/queues/jobs.dead/purge", place | {"dry_run": True}) == {"purged": 1, "dry_run": True}
    for dry_run in True, False:
        deleted = http("POST /api/queues/jobs.dead/delete-dead-letter", place | {"dry_run": dry_run})["deleted"]
        assert deleted is not dry_run


def test_the_console_asks_again_if_more_would_go_than_it_has_shown(client, browser, visit):
    client.topics.create("busy")
    client.queues.create("first", topic="busy")
    send(client, "busy", 7)
    visit("/topics/busy/settings")
    browser.click("button", "Delete topic")
    browser.find("#consequence", "7 open jobs of queue 'first'")
    client.queues.create("second", topic="busy")
    browser.confirm()
    browser.find("#consequence", "7 open jobs of queue 'second'")
    browser.confirm()
    until(lambda: "busy" not in [one.name for one in client.topics.list()])


def test_the_purge_dialog_shows_the_nodes_answer(client, cli, browser, visit):
    client.queues.create("stale")
    send(client, "stale", 3)
    (row,) = cli("queue purge stale --dry-run")["losses"]
    visit("/queues/stale")
    browser.click("button", "Purge")
    browser.find("#consequence", row["text"])
    browser.confirm()
    until(lambda: not client.queues.describe("stale").ready)


def test_the_console_guesses_no_period(http):
    for period in "30", "12m":
        http("POST /api/topics", {"name": "kept", "retention": period}, 400)
        http("POST /api/mqtt/sessions/end", {"offline_for": period}, 400)
    assert http("POST /api/topics", {"name": "kept", "retention": "30d"})["in_words"] == {"retention.ms": "30 days"}
    assert http("POST /api/mqtt/sessions/end", {"offline_for": "12min"})["ended"] == 0
