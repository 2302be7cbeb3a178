"""A preview is the difference between the state in effect before and after. Whole servers, under virtual time."""

import asyncio
import json
from dataclasses import replace

import pytest

from quorumlog.aio.managing.amqp import AmqpPolicy
from quorumlog.tools.definitions.document import parse
from quorumlog.tools.definitions.transfer import carry_out, plan_import
from quorumlog.tools.operations import amqp, queues, topics
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.previews import NotConfirmed
from tests.outages.scenes import LONE_AND_IDLE, play

pytestmark = pytest.mark.simulated

GUARD = Guard(timeout=10.0)
DRY_RUN = Guard(timeout=10.0, dry_run=True)


def policy(name, definition, priority=0, pattern="^orders"):
    return AmqpPolicy("/", name, pattern, "all", priority, definition)


def to_confirm(preview):
    return {(row["kind"], row["name"]): row["count"] for row in preview.to_json()["losses"] if not row["named"]}


def differences(preview, name):
    rows = preview.to_json()["differences"]
    return {row["setting"]: (row["old"], row["new"]) for row in rows if row["name"] == name}


async def refused(client, operation, *arguments, **options):
    """The dry run's preview of an operation that is refused without its code."""
    with pytest.raises(NotConfirmed):
        await operation(client, GUARD, *arguments, **options)
    return (await operation(client, DRY_RUN, *arguments, **options)).preview


def confirming(preview):
    return replace(GUARD, confirm=preview.confirmation)


async def orders_with_graveyard(client, messages=0):
    await client.amqp.declare_exchange("graveyard", "fanout")
    await client.amqp.declare_queue("graves")
    await client.amqp.bind("graveyard", "graves")
    await client.amqp.declare_queue("orders")
    await client.amqp.set_policy("keep", "^orders", {"dead-letter-exchange": "graveyard", "max-length": 9}, priority=1)
    for _ in range(messages):
        await client.amqp.publish("", "orders", b"order")


def test_every_way_to_take_a_policy_from_a_queue_shows_what_the_queue_loses():
    async def act(scene):
        client = scene.client
        await orders_with_graveyard(client)
        timeout = {"consumer-timeout": 60_000}
        for operation, *arguments in (
            (amqp.set_policy, policy("slow", timeout, priority=9)),
            (amqp.set_policy, policy("keep", timeout)),
            (amqp.set_policy, policy("keep", {"dead-letter-exchange": "graveyard"}, pattern="^other")),
            (amqp.set_policy, policy("keep", {"dead-letter-exchange": "graveyrad"})),
            (amqp.delete_policy, "/", "keep"),
        ):
            preview = await refused(client, operation, *arguments)
            assert to_confirm(preview) == {("dead_letter_route", "orders"): 1}
            assert differences(preview, "orders")["max-length"] == ("9", None)
            assert differences(preview, "orders")["dead-letter-exchange"][0] == "graveyard"

        await amqp.set_policy(client, GUARD, policy("hidden", timeout))  # it has a lower priority
        replacing = (await amqp.set_policy(client, DRY_RUN, policy("hidden", {"message-ttl": 60_000}))).preview
        assert [(row["kind"], row["name"]) for row in replacing.to_json()["losses"]] == [("definition", "hidden")]
        assert differences(replacing, "hidden")["message-ttl"] == (None, "1 minute")
        preview = await refused(client, amqp.delete_policy, "/", "keep")
        assert differences(preview, "orders")["policy"] == ("keep", "hidden")

        await client.amqp.declare_queue("orders-2")
        with pytest.raises(NotConfirmed):
            await amqp.delete_policy(client, confirming(preview), "/", "keep")
        preview = await refused(client, amqp.delete_policy, "/", "keep")
        await amqp.delete_policy(client, confirming(preview), "/", "keep")

        await client.amqp.declare_exchange("front")
        await client.amqp.set_policy("spare", "^front", {"alternate-exchange": "graveyard"})
        preview = await refused(client, amqp.delete_policy, "/", "spare")
        assert to_confirm(preview) == {("alternate_route", "front"): 1}

    play(act, **LONE_AND_IDLE)


def test_a_limit_that_begins_to_drop_messages_needs_confirming_unless_the_user_sets_it():
    async def act(scene):
        client = scene.client
        await client.amqp.declare_queue("orders", arguments={"x-max-length": 5})
        await amqp.set_policy(client, GUARD, policy("refuse", {"overflow": "reject-publish"}, 2))
        preview = await refused(client, amqp.set_policy, policy("slow", {"consumer-timeout": 60_000}, 9))
        assert to_confirm(preview) == {("guarded", "orders"): None}
        assert differences(preview, "orders")["overflow"] == ("reject-publish", "drop-head")

        await amqp.set_policy(client, GUARD, policy("brief", {"overflow": "reject-publish", "message-ttl": 60_000}))
        assert to_confirm(await refused(client, amqp.delete_policy, "/", "refuse")) == {("guarded", "orders"): None}
        await amqp.set_policy(client, GUARD, policy("refuse", {"max-length": 3}, 2))

    play(act, **LONE_AND_IDLE)


def test_a_policy_with_expires_names_the_queue_and_all_that_goes_with_it():
    async def act(scene):
        client = scene.client
        await orders_with_graveyard(client)
        await client.amqp.declare_exchange("feed", auto_delete=True)
        await client.amqp.bind("feed", "graves")
        expiring = policy("tidy", {"expires": 1000}, pattern="^graves")
        preview = await refused(client, amqp.set_policy, expiring)
        assert to_confirm(preview).keys() == {
            *(("definition", "graves"), ("bindings", "graveyard"), ("bindings", "feed")),
            *(("definition", "feed"), ("dead_letter_route", "orders")),
        }
        await amqp.set_policy(client, confirming(preview), expiring)
        await asyncio.sleep(10)
        topology = await client.amqp.describe()
        assert ([one.name for one in topology.queues], topology.bindings) == (["orders"], [])
        assert "feed" not in [one.name for one in topology.exchanges]

    play(act, **LONE_AND_IDLE)


def test_an_auto_delete_exchange_is_named_by_whatever_takes_its_last_binding():
    async def act(scene):
        client = scene.client
        delayed = {"x-delayed-type": "fanout"}
        await client.amqp.declare_exchange("later", "x-delayed-message", auto_delete=True, arguments=delayed)
        await client.amqp.declare_exchange("inner", "fanout", auto_delete=True)
        await client.queues.create("work")
        await client.amqp.bind("later", "inner", destination_type="exchange")
        await client.amqp.bind("inner", "work")
        await client.amqp.publish("later", "", b"m", properties={"headers": {"x-delay": 3_600_000}})
        (binding,) = (one for one in (await client.amqp.describe()).bindings if one.destination == "work")
        of_later = {("definition", "later"): 1, ("bindings", "later"): 1, ("delayed", "later"): 1}
        assert to_confirm(await refused(client, amqp.delete_exchange, "/", "inner")) == of_later
        of_both = of_later | {("definition", "inner"): 1}
        assert to_confirm(await refused(client, queues.delete_queue, "work", None)) == of_both
        preview = await refused(client, amqp.unbind, binding)
        assert to_confirm(preview) == of_both
        await client.amqp.bind("inner", "work", "another key")
        assert (await amqp.unbind(client, GUARD, binding)).value

    play(act, **LONE_AND_IDLE)


def test_unbinding_names_only_the_queues_whose_dead_letters_went_that_way():
    async def act(scene):
        client = scene.client
        await client.amqp.declare_exchange("failed")
        for name in "mail", "sms":
            await client.amqp.declare_queue(name, arguments={"x-dead-letter-exchange": "failed"})
            await client.amqp.declare_queue(f"{name}-failed")
            await client.amqp.bind("failed", f"{name}-failed", name)
        binding = (await client.amqp.describe()).bindings[0]
        assert to_confirm(await refused(client, amqp.unbind, binding)) == {("dead_letter_route", "mail"): 1}

    play(act, **LONE_AND_IDLE)


def test_a_lowered_length_shows_both_values_and_where_the_messages_go():
    async def act(scene):
        client = scene.client
        await orders_with_graveyard(client, messages=5)
        await client.queues.create("mail", max_length=10, overflow="drop-head")
        for _ in range(5):
            await client.amqp.publish("", "mail", b"mail")

        def fate(preview):
            (row,) = (row for row in preview.to_json()["losses"] if row["kind"] == "jobs")
            return row["count"], row["dead_lettered"]

        assert fate(
            await refused(client, queues.alter_queue, "mail", None, {"max_length": 2, "dead_letters": None})
        ) == (3, False)
        preview = await refused(client, queues.alter_queue, "mail", None, {"max_length": 2})
        assert (fate(preview), differences(preview, "mail")) == ((3, True), {"max_length": ("10", "2")})
        await client.queues.alter("mail", dead_letters=None)
        with pytest.raises(NotConfirmed):  # they would be dropped now
            await queues.alter_queue(client, confirming(preview), "mail", None, {"max_length": 2})

        assert fate(await refused(client, amqp.set_policy, policy("keep", {"max-length": 1}))) == (4, False)
        shorter = policy("keep", {"dead-letter-exchange": "graveyard", "max-length": 1})
        preview = await refused(client, amqp.set_policy, shorter)
        assert fate(preview) == (4, True)
        await amqp.set_policy(client, confirming(preview), shorter)
        await asyncio.sleep(2)
        assert (await client.queues.describe("graves")).ready == 4

    play(act, **LONE_AND_IDLE)


def test_an_archiver_that_has_caught_up_is_named_when_retention_could_overtake_it():
    async def act(scene):
        client = scene.client
        await client.topics.alter("t", set={"retention.ms": "-1"})
        await scene.send()
        await client.groups.reset("quorumlog-archive-lake", "t", to="latest")
        for change in (
            {"reset": ["retention.ms"]},
            {"configs": {"retention.ms": "30d"}},
            {"configs": {"retention.bytes": "1GB"}},
        ):
            preview = await refused(client, topics.alter_topic, "t", **{"configs": {}} | change)
            assert to_confirm(preview) == {("guarded", "quorumlog-archive-lake"): None}
            assert differences(preview, "t")["cleanup in effect"][0] == "off"
        await topics.alter_topic(client, GUARD, "t", configs={"max.message.bytes": "2MB"})
        (growth,) = (await topics.alter_topic(client, DRY_RUN, "t", configs={}, partitions=3)).preview.consequences
        assert "2 to 3" in growth

    play(act, **LONE_AND_IDLE)


def test_what_an_import_overwrites_and_what_goes_with_a_virtual_host_is_named():
    async def act(scene):
        client = scene.client

        async def planned(kind, read, queues):
            document = {
                "vhosts": [{"name": "shop", "default_queue_type": kind, "limits": {"max-queues": queues}}],
                "users": [{"name": "ann", "tags": []}],
                "permissions": [{"user": "ann", "vhost": "shop", "configure": "", "write": "", "read": read}],
            }
            plan = await plan_import(client, parse(json.dumps(document).encode()), None, 10.0)
            return replace(plan, is_unenforced=False)

        first = await planned("classic", "^old", 10)
        await carry_out(client, first, 10.0)
        overwritten = " ".join(set((await planned("quorum", "^new", 20)).warnings) - set(first.warnings))
        assert all(word in overwritten for word in ("classic", "quorum", "^old", "^new", "10", "20"))
        (consequence,) = (await amqp.delete_vhost(client, DRY_RUN, "shop")).preview.consequences
        assert "ann" in consequence

    play(act, **LONE_AND_IDLE)


def test_imported_policies_are_previewed_together():
    async def act(scene):
        client = scene.client
        await orders_with_graveyard(client, messages=5)

        async def planned(*policies):
            fields = [
                {
                    "vhost": "/",
                    "name": one.name,
                    "pattern": one.pattern,
                    "priority": one.priority,
                    "definition": one.definition,
                }
                for one in policies
            ]
            plan = await plan_import(client, parse(json.dumps({"policies": fields}).encode()), None, 10.0)
            return plan, await amqp.preview_imported_policies(client, GUARD, plan)

        route = {"dead-letter-exchange": "graveyard"}
        _, preview = await planned(policy("middle", {"max-length": 1}, 5), policy("top", route, 9))
        assert (to_confirm(preview), differences(preview, "orders")["policy"]) == ({}, ("keep", "top"))

        moved = policy("keep", route, 1, pattern="^other")
        _, preview = await planned(moved, policy("low", route | {"max-length": 2}))
        assert to_confirm(preview) == {("jobs", "orders"): 3}

        await client.amqp.set_policy("low", "^orders", route | {"max-length": 1})
        plan, preview = await planned(moved, policy("low", route))  # the old one applies in between
        assert to_confirm(preview) == {("jobs", "orders"): 4}
        await carry_out(client, plan, 10.0)
        assert (await client.queues.describe("orders")).ready >= 1

    play(act, **LONE_AND_IDLE)


def test_a_policy_can_be_confirmed_while_transient_queues_come_and_go():
    async def act(scene):
        client = scene.client
        await orders_with_graveyard(client)

        async def subscribe(name):
            await client.amqp.declare_queue(name, durable=False, auto_delete=True)
            await client.amqp.bind("amq.fanout", name)

        await subscribe("orders.reply-1")
        expiring = policy("idle", {"expires": 60_000, "message-ttl": 1000}, priority=9)
        preview = await refused(client, amqp.set_policy, expiring)
        assert ("definition", "orders.reply-1") in to_confirm(preview)
        await client.amqp.delete_queue("orders.reply-1")
        await subscribe("orders.reply-2")
        await subscribe("orders.reply-3")
        await client.amqp.declare_queue("orders.late")
        with pytest.raises(NotConfirmed):
            await amqp.set_policy(client, confirming(preview), expiring)
        await client.amqp.delete_queue("orders.late")
        await amqp.set_policy(client, confirming(preview), expiring)

    play(act)
