"""A confirmation allows what was shown, and no more."""

from dataclasses import replace

import pytest

from quorumlog.aio.managing.losses import Call
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.common.acls import Acl
from quorumlog.errors import GroupNotEmpty, InvalidRequest
from quorumlog.tools.notation.positions import Position
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.amqp import delete_policy
from quorumlog.tools.operations.groups import delete_group, reset_group
from quorumlog.tools.operations.previews import Loss, NotConfirmed, Preview, loss_lines
from quorumlog.tools.operations.queue_messages import Choice, purge_queue
from quorumlog.tools.operations.queues import delete_queue
from quorumlog.tools.operations.quotas import delete_quota
from quorumlog.tools.operations.schedules import delete_schedule
from quorumlog.tools.operations.security import delete_user
from quorumlog.tools.operations.topics import delete_records, delete_topic
from tests.outages.scenes import assigned, play

GUARD = Guard(timeout=10.0)
DRY_RUN = Guard(timeout=10.0, dry_run=True)


def preview(jobs=100, retrying=0, slow=10, fast=0):
    rows = [
        Loss(kind=Loss.JOBS, owner=Loss.QUEUE, name="q", count=jobs, is_named=True),
        Loss(kind=Loss.RETRYING, owner=Loss.QUEUE, name="q", count=retrying, is_named=True),
        Loss(kind=Loss.UNREAD, owner=Loss.GROUP, name="slow", count=slow),
        Loss(kind=Loss.UNREAD, owner=Loss.GROUP, name="fast", count=fast),
    ]
    return Preview(Call(), rows)


def refusal_of(later, code):
    try:
        later.require(code, "{}")
    except NotConfirmed as refusal:
        return refusal.shown
    return None


@pytest.mark.parametrize(
    ("counts", "is_allowed"),
    [
        ({}, True),
        ({"jobs": 3, "slow": 0}, True),
        ({"jobs": 90, "retrying": 10}, True),
        ({"jobs": 101}, False),
        ({"retrying": 1}, False),
        ({"jobs": 101, "slow": 0}, False),
        ({"slow": 0, "fast": 1}, False),
    ],
)
def test_no_count_may_grow_even_if_another_shrinks(counts, is_allowed):
    assert (refusal_of(preview(**counts), preview().code) is None) is is_allowed


def test_an_outgrown_code_is_offered_again_with_just_the_room_that_it_states():
    shown = refusal_of(preview(jobs=110), preview().code)
    room = shown["room"]
    assert refusal_of(preview(jobs=110 + room, slow=10 + room, fast=room), shown["confirm"]) is None
    assert refusal_of(preview(jobs=111 + room), shown["confirm"])


def test_a_number_alone_limits_what_is_not_named_and_a_damaged_code_allows_nothing():
    assert refusal_of(preview(jobs=10**6), "10") is None
    assert refusal_of(preview(), "9")
    assert refusal_of(preview(), preview().code.rpartition("_")[0])
    with pytest.raises(InvalidRequest):
        preview().require(preview().code + "_", "{}")


@pytest.mark.simulated
def test_each_action_refuses_after_a_change_and_then_takes_the_new_code():
    async def act(scene):
        client = scene.client

        async def send_job():
            async with client.producer() as producer:
                await (await producer.send("q", b"a job"))

        async def replace_queue():
            await client.queues.delete("q")
            await client.queues.create("q")
            await send_job()

        async def replace_topic():
            await client.topics.delete("t")
            await client.topics.create("t")
            await scene.send()

        async def check(change, operation, *arguments):
            code = (await operation(client, DRY_RUN, *arguments)).preview.code
            await change
            with pytest.raises(NotConfirmed) as refusal:
                await operation(client, replace(GUARD, confirm=code), *arguments)
            await operation(client, replace(GUARD, confirm=refusal.value.shown["confirm"]), *arguments)

        await client.queues.create("q")
        await check(send_job(), purge_queue, "q", None, Choice())
        await check(send_job(), delete_queue, "q", None)
        await client.queues.create("q")
        await send_job()
        await check(replace_queue(), delete_queue, "q", None)

        await client.groups.reset("g", "t", to="earliest")
        await check(scene.send(), reset_group, "g", "t", Position(word="latest"))
        await check(scene.send(), delete_group, "g")
        await check(scene.send(), delete_records, "t", Position(word="latest"))
        await client.schedules.put("s", "t", b"old", cron="@yearly")
        await check(client.schedules.put("s", "t", b"new", cron="@yearly"), delete_schedule, "s", "t")
        await scene.send()
        await check(replace_topic(), delete_topic, "t")

        await client.amqp.set_policy("p", "^a", {"max-length": 5})
        await check(client.amqp.set_policy("p", "^b", {"max-length": 5}), delete_policy, "/", "p")

        await client.users.create("ann", "a long password")
        await client.quotas.set("ann", requests=100)
        await check(client.quotas.set("ann", requests=200), delete_quota, "ann")
        await check(client.acls.add([Acl("ann", "read", "topic", "t")]), delete_user, "ann")

    play(act, nodes=1)


@pytest.mark.simulated
def test_a_reset_is_refused_before_its_preview_while_the_group_has_a_member():
    async def act(scene):
        async with scene.client.consumer("t", group="g") as consumer:
            await assigned(consumer, 2)
            with pytest.raises(GroupNotEmpty):
                await reset_group(scene.client, DRY_RUN, "g", "t", Position(word="latest"))

    play(act, nodes=1)


def test_the_losses_of_thousands_of_queues_take_few_lines_and_a_short_code():
    def over_many(first):
        rows = [Loss(kind=Loss.JOBS, owner=Loss.QUEUE, name=f"q{n}", count=first + n) for n in range(5000)]
        return Preview(Call(), [*rows, Loss(kind=Loss.ALTERNATE_ROUTE, owner=Loss.EXCHANGE, name="shop", count=1)])

    shown = over_many(1)
    largest, *others, rest, route = loss_lines(shown.to_json())
    assert ("'q4999'" in largest, "4,995" in rest, "'shop'" in route, len(others)) == (True, True, True, 4)
    assert len(shown.code) < 40
    assert refusal_of(over_many(0), shown.code) is None
    assert refusal_of(over_many(2), refusal_of(over_many(2), shown.code)["confirm"]) is None


@pytest.mark.simulated
def test_a_filtered_purge_takes_no_more_matches_than_were_counted():
    async def act(scene):
        client = scene.client
        await client.queues.create("jobs")
        spam = Choice({"text": "spam"})
        for value in b"spam", b"ham":
            await client.amqp.publish("", "jobs", value)
        code = (await purge_queue(client, DRY_RUN, "jobs", None, spam)).preview.code
        with pytest.raises(NotConfirmed):
            await purge_queue(client, replace(GUARD, confirm=code), "jobs", None, Choice({"text": "ham"}))
        await client.amqp.publish("", "jobs", b"more spam")
        with pytest.raises(NotConfirmed) as refusal:
            await purge_queue(client, replace(GUARD, confirm=code), "jobs", None, spam)
        confirmed = replace(GUARD, confirm=refusal.value.shown["confirm"])
        assert (await purge_queue(client, confirmed, "jobs", None, spam)).value.taken.count == 2

    play(act, nodes=1)


@pytest.mark.simulated
def test_a_confirmed_purge_spares_a_match_that_arrives_while_it_searches(monkeypatch):
    async def act(scene):
        client = scene.client
        await client.queues.create("jobs")
        await client.amqp.publish("", "jobs", b"spam")
        spam = Choice({"text": "spam"})
        code = (await purge_queue(client, DRY_RUN, "jobs", None, spam)).preview.code

        async def peek_while_more_arrives(*arguments, peek=RemoteQueue.peek):
            page = await peek(*arguments)
            if page.records:
                await client.amqp.publish("", "jobs", b"later spam")
            return page

        monkeypatch.setattr(RemoteQueue, "peek", peek_while_more_arrives)
        assert (await purge_queue(client, replace(GUARD, confirm=code), "jobs", None, spam)).value.taken.count == 1

    play(act, nodes=1)
