"""Dead letters with real clients: their history, BCC keys, large records, redrive, and what each protocol reads."""

from pathlib import Path

import pytest

import quorumlog
from quorumlog.node.util.drops import Drop
from tests.node.listeners.amqp.site import counts, holds, send, take

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def client(cluster):
    return cluster.native


def dead_letters_to(queue):
    return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}


def reject(client, name, count):
    with client.worker(name) as worker:
        for _ in range(count):
            worker.get(timeout=30).reject().result()


def test_a_republished_letter_starts_a_new_history(site):
    tasks = first = site.queue(channel := site.channel())
    for _ in range(2):
        first = site.queue(channel, {"x-message-ttl": 1, **dead_letters_to(first)})
    properties = None
    for _ in range(3):
        channel.basic_publish("", first, b"job", properties)
        properties = take(channel, tasks)[1]
        assert [death["count"] for death in properties.headers["x-death"]] == [1, 1]


def test_bcc_keys_route_a_dead_letter_through_two_queues_and_stay_hidden(site, client):
    exchanges = [site.exchange(channel := site.channel(), "direct"), site.exchange(channel, "direct")]
    first, second = (site.queue(channel, {"x-message-ttl": 1, "x-dead-letter-exchange": one}) for one in exchanges)
    channel.queue_bind(second, exchanges[0], first)
    channel.queue_bind(last := site.queue(channel), exchanges[1], "secret")
    send(channel, "elsewhere", b"event", headers={"BCC": [first, "secret"]})
    counts(channel, last, 1)
    assert "secret" not in repr((client.queues.peek(last)[0].headers, take(channel, last)[1].headers))


def test_a_target_that_refuses_a_letter_causes_no_copies_in_the_others(site, client):
    exchange = site.exchange(channel := site.channel(), "fanout")
    client.queues.create(strict := site.name(site.queues), dead_letters=None)
    client.topics.alter(strict, set={"max.message.bytes": 2000})
    for name in (strict, parked := site.queue(channel)):
        channel.queue_bind(name, exchange)
    send(channel, source := site.queue(channel, {"x-dead-letter-exchange": exchange}), bytes(3000), b"small")
    reject(client, source, 2)
    channel.queue_delete(source)
    holds(channel, parked, [bytes(3000), b"small"])
    holds(channel, strict, [b"small"])


def test_a_plain_record_reads_the_same_after_two_dead_letter_exchanges(site, client):
    last = site.queue(channel := site.channel())
    first = site.queue(channel, dead_letters_to(site.queue(channel, {"x-message-ttl": 1, **dead_letters_to(last)})))
    headers = [("a", b"1"), ("content-type", b"text/x"), ("a", b"\xff"), ("n" * 300, b""), ("none", None)]
    with client.producer() as producer:
        producer.send(first, None, key=b"\xfe", headers=headers, timestamp=1234.5)
    method, before, _ = take(channel, first, auto_ack=False)
    channel.basic_reject(method.delivery_tag, requeue=False)
    counts(channel, last, 1)
    (record,), after = client.queues.peek(last), take(channel, last)[1]
    assert (record.key, record.value, record.timestamp) == (b"\xfe", None, 1234.5)
    assert [one for one in record.headers if not one[0].startswith(("x-", "amqp-"))] == headers
    assert len(after.headers["x-death"]) == 2
    after.headers = {name: value for name, value in after.headers.items() if "death" not in name}
    assert after == before


def test_redrive_reports_letters_over_a_lowered_limit_and_goes_on(cluster, site, client):
    client.queues.create(name := site.name(site.queues))
    send(channel := site.channel(), name, bytes(600_000), bytes(600_000), b"small")
    reject(client, name, 3)
    counts(channel, f"{name}.dead", 3)
    client.topics.alter(name, set={"max.message.bytes": 2000})
    cluster.await_metadata()
    with pytest.raises(quorumlog.RecordTooLarge, match="offset 0"):
        client.queues.redrive(name)
    holds(channel, name, [b"small"])
    counts(channel, f"{name}.dead", 2)


def test_an_ignored_argument_is_logged_once(cluster, site):
    channel = site.channel()
    for _ in range(2):
        site.exchange(channel, "direct", arguments={"x-of-exchange": 1})
        channel.basic_consume(site.queue(channel, {"x-of-queue": 1}), print, arguments={"x-of-consumer": 1})
    assert [cluster.logs().count(f"x-of-{kind}") for kind in ("exchange", "queue", "consumer")] == [1, 1, 1]


@pytest.mark.main_path
def test_the_manual_lists_every_reason_for_a_drop():
    page = (Path(__file__).parents[4] / "docs/messaging/delivery.md").read_text()
    assert [reason for reason in Drop if f"`{reason}`" not in page] == []
