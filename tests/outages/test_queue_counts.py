"""What operators learn of a queue while a leader is missing."""

import asyncio

import pytest

from quorumlog.aio.queueing.shared_letters import SharedLetters
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.queue_counts import Watcher, describe_queue, list_queues
from quorumlog.tools.operations.queue_messages import Choice, purge_queue
from quorumlog.util.clock import monotonic
from tests.outages.scenes import SOON_SECONDS, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]
GUARD = Guard(timeout=10.0)


@pytest.mark.sweep(quick=0)
def test_a_dead_letter_queue_without_a_leader_hides_only_its_own_counts():
    async def act(scene):
        client = scene.client
        await client.queues.create("letters", replicas=1, dead_letters=None)
        await client.queues.create("jobs", dead_letters="letters")
        async with client.producer() as producer:
            await (await producer.send("jobs", b"a job"))
        scene.leader("letters").kill()
        await asyncio.sleep(SOON_SECONDS)

        sampled_at = []
        watcher = Watcher(SharedLetters(client._cluster), lambda _: sampled_at.append(monotonic()))
        await describe_queue(client, GUARD, "jobs", watching=watcher)
        assert monotonic() - sampled_at[0] > 1, "a sample that waits for a leader would distort the rates"

        for watching in None, watcher:
            listed = await list_queues(client, GUARD, watching=watching)
            described = [
                (await describe_queue(client, GUARD, name, watching=watching)).value for name in ("jobs", "letters")
            ]
            for queues in listed.value, described:
                counts = {queue.fields["name"]: (queue.fields["ready"], queue.fields["dead"]) for queue in queues}
                assert counts == {"jobs": (1, None), "letters": (None, None)}
                assert {queue.gap.silent_queue_id for queue in queues} == {described[1].activity.queue_id}
            assert len(listed.unknown) == 2

        purged = await purge_queue(client, GUARD, "jobs", None, Choice())
        assert purged.value.taken.count == 1
        assert not purged.unknown

    play(act)
