"""Operations on AMQP's topology, against whole servers under virtual time."""

import pytest

from quorumlog.aio.managing.amqp import AmqpPolicy
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.amqp import delete_policy, delete_vhost, set_policy
from tests.outages.scenes import play

pytestmark = pytest.mark.simulated

GUARD = Guard(timeout=10.0)
DRY_RUN = Guard(timeout=10.0, dry_run=True)


def test_a_policy_is_warned_of_in_its_dry_run_and_when_it_reaches_a_stream():
    async def act(scene):
        client = scene.client
        await client.amqp.declare_queue("history", arguments={"x-queue-type": "stream"})
        definition = {"max-length-bytes": 1 << 30, "queue-leader-locator": "balanced"}
        policy = AmqpPolicy(vhost="/", name="p", pattern="hist", apply_to="all", priority=0, definition=definition)
        (idle_key,) = (await set_policy(client, DRY_RUN, policy)).warnings
        assert "queue-leader-locator" in idle_key
        assert not (await delete_policy(client, DRY_RUN, "/", "p")).value
        result = await set_policy(client, GUARD, policy)
        assert (result.value.created, result.value.queues, result.warnings[0]) == (True, ["history"], idle_key)
        assert "'history'" in result.warnings[1]
        assert (await delete_policy(client, GUARD, "/", "p")).value

    play(act)


def test_a_misspelt_virtual_host_is_not_reported_as_deleted():
    async def act(scene):
        await scene.client.amqp.create_vhost("staging")
        for guard in DRY_RUN, GUARD:
            for name, existed in ("stagign", False), ("staging", True):
                assert (await delete_vhost(scene.client, guard, name)).value is existed
        assert (await scene.client.amqp.describe()).vhosts == ["/"]

    play(act)
