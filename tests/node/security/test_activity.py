"""`client.activity` with clients of all protocols, and what a team may see of it."""

import pytest
from pika.exceptions import ConnectionClosedByBroker

from quorumlog.aio.activity.admin import ask_activity
from quorumlog.errors import NotAuthorized
from quorumlog.proto.activity_pb2 import ActivityRequest
from tests.harness.waiting import WAIT, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def ask(client, kind, **filters):
    session, request = client._session, ActivityRequest(**{kind: True}, **filters)
    answers = session.call(ask_activity(session.client._cluster, request, WAIT), None)
    return [one for answer in answers for one in getattr(answer, kind)]


def test_a_team_sees_its_own_queues_and_who_holds_their_jobs(site):
    site.native.amqp.create_vhost("shop")
    shop, bank, viewer = site.user("all topic /shop/*"), site.user("all topic bank*"), site.user("describe cluster")
    connection = site.amqp(shop, vhost="shop")
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare("büro/1", durable=True)
    channel.queue_declare("private", exclusive=True)
    for name in ("büro/1", "büro/1", "büro/1", "büro/1", "private"):
        channel.basic_publish("", name, b"12345")
    channel.basic_get("büro/1")
    channel.basic_qos(prefetch_count=2)
    channel.basic_consume("büro/1", print, consumer_tag="mine")
    with site.client(shop) as own, site.client(bank) as other, site.client(viewer) as watching:
        until(lambda: sum(one.held for one in own.activity.consumers()) == 3)
        stored, transient = own.activity.queues()
        assert (stored.name, stored.ready, stored.leased, stored.consumers) == ("büro/1", 1, 3, 1)
        assert (stored.published, stored.delivered, stored.size_bytes) == (4, 3, 20)
        assert (transient.name, transient.stored_as, transient.ready) == ("private", None, 1)
        holders = own.activity.consumers(stored.stored_as)
        assert {one.tag: [job.offset for job in one.jobs] for one in holders} == {"": [0], "mine": [1, 2]}
        assert all(holders[0].address in one.state.holder for one in own.queues.peek(stored.stored_as, limit=3))
        (listed,) = (one for one in watching.activity.connections() if one.protocol == "amqp")
        assert (listed.id, listed.user, listed.channels[0].unacked) == (holders[0].connection, shop, 3)

        assert other.activity.queues() == other.activity.queues(stored.stored_as) == other.activity.consumers() == []
        assert {one.user for one in other.activity.connections()} == {bank}
        assert [len(ask(one, "consumers", connection_id=listed.id)) for one in (own, other)] == [2, 0]
        assert ask(own, "consumers", connection_id="gone") == []
        assert {len(one.led) for one in ask(own, "queues", without_counts=True)} == {0}
        assert not other.activity.close_connection(listed.id)
        with pytest.raises(NotAuthorized):
            watching.activity.close_connection(listed.id)

        assert own.activity.close_connection(listed.id, "stuck")
        with pytest.raises(ConnectionClosedByBroker, match=r"320.*stuck"):
            connection.sleep(WAIT)
        until(lambda: [one.ready for one in own.activity.queues()] == [4])
        assert not own.activity.close_connection(listed.id)


def test_grpc_and_kafka_clients_are_listed_and_closed(site):
    activity, user = site.native.activity, site.user("all topic", "all group")
    site.native.queues.create("jobs", partitions=1)
    with site.native.producer() as producer:
        producer.send("jobs", b"job")
    join = {"group_id": "k", "member_id": "m", "rebalance_timeout_ms": 9000, "subscribed_topic_names": ["jobs"]}
    with site.client(user) as client, client.worker("jobs") as worker, site.kafka_login(user) as wire:
        next(iter(worker))
        until(lambda: not wire.call("ConsumerGroupHeartbeat", 1, **join, topic_partitions=[])["error_code"])
        with client.consumer("jobs", group="g") as consumer:
            until(lambda: (consumer.poll(timeout=0.05), len(activity.consumers()))[1] == 3)
            holder, native, kafka = activity.consumers()
            assert [one.tag for one in ask(client, "consumers", group="k")] == ["m"]
        assert (holder.user, holder.queue, [job.offset for job in holder.jobs]) == (user, "jobs", [0])
        assert (native.group, native.protocol, kafka.group, kafka.protocol, kafka.tag) == (
            "g",
            "grpc",
            "k",
            "kafka",
            "m",
        )
        closed = {holder.connection, kafka.connection}
        assert all(one.received_bytes and one.sent_bytes for one in activity.connections() if one.id in closed)
        assert all(map(activity.close_connection, closed))
        assert wire.is_closed()
        until(lambda: closed.isdisjoint(one.id for one in activity.connections()))
