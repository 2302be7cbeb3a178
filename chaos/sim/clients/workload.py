"""The base of the workloads that a seed may draw. Their clients are coroutines under virtual time."""

import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from quorumlog.chaos.sim.cluster.channel import Channel, Send
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata, Condition
from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.chaos.sim.cluster.node import CALLER, SimNode
from quorumlog.chaos.sim.cluster.tcp import Disconnected
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.util import tasks
from quorumlog.node.util.tasks import Callback, Task
from quorumlog.proto import client_pb2 as pb

USER: Final = "app"
PASSWORD: Final = b"simulated"
_DONE: Final = (pb.OK, pb.TOPIC_EXISTS, pb.QUEUE_EXISTS, pb.UNKNOWN_TOPIC, pb.UNKNOWN_QUEUE)
"""Only an earlier attempt of the same change can cause these errors."""


def changing_queue(request: pb.CreateQueueRequest | pb.AlterQueueRequest) -> Send:
    """The call that makes this change."""
    return lambda api, reply: QueuesApi(api).change_queue(CALLER, request, reply)


class Workload:
    """Runs a workload's client coroutines. Its checks raise Violation."""

    user = USER

    def __init__(self, world: World, metadata: CommittedMetadata) -> None:
        self.world = world
        self.metadata = metadata
        self.rng = random.Random(world.rng.getrandbits(64))
        self.active = True
        """True until the faults end. After that, clients begin no new work and stop misbehaving."""
        self.stopped = False
        """Set after the final checks, so that consumers disconnect."""
        self.writers = 0
        """How many writing tasks are running."""
        self.readers = 0
        """How many reading tasks are running."""
        self._channel = Channel(world)

    @property
    def settled(self) -> bool:
        """Whether all work that was begun is done."""
        return not self.writers

    @property
    def login(self) -> bytes | None:
        """The SASL PLAIN token, if permissions are on."""
        return b"\0%b\0%b" % (self.user.encode(), PASSWORD) if self.metadata.catalogue.security.enabled else None

    def require(self, holds: object, what: str) -> None:
        if not holds:
            raise Violation(f"seed {self.world.seed}: {what}")

    def misbehaves(self, chance: float) -> bool:
        return self.active and self.rng.random() < chance

    def any_node(self) -> SimNode:
        return self.rng.choice(list(self.world.nodes.values()))

    def spawn(self, task: Task) -> None:
        """Run a task that must end before the workload has settled."""

        async def run() -> None:
            self.writers += 1
            await task
            self.writers -= 1

        tasks.run(run(), partial(self.world.after, 0))

    def spawn_writer(self, session: Callable[[], Task]) -> None:
        """Run one session after another while the workload is active."""
        self.spawn(self.repeat(session, lambda: not self.active))

    def spawn_reader(self, session: Callable[[], Task]) -> None:
        """Run one session after another until the workload is stopped."""

        async def run() -> None:
            self.readers += 1
            await self.repeat(session, lambda: self.stopped)
            self.readers -= 1

        tasks.run(run(), partial(self.world.after, 0))

    async def repeat(self, session: Callable[[], Task], until: Callable[[], object]) -> None:
        while not until():
            with suppress(Disconnected):
                await session()
            await self.pause(0.4)

    async def sleep(self, seconds: float) -> None:
        await Callback[None](lambda done: self.world.after(seconds, partial(done, None)))

    async def pause(self, seconds_max: float) -> None:
        await self.sleep(self.rng.uniform(0.0, seconds_max))

    async def ask(self, node: SimNode, send: Send) -> Any:
        """Call a node's API as the gRPC listener does. Returns None if the call is lost."""
        return await Callback[Any](lambda done: self._channel.ask(node.address, send, done, partial(done, None)))

    async def change(self, what: str, send: Send, effect: Condition) -> None:
        """Repeat a metadata change until it is answered as done. By then `effect` must have been committed.

        Other refusals are retried: they end with a drain.
        """
        self.metadata.expect(effect)
        node = self.any_node()
        while True:
            response = await self.ask(node, send)
            error = pb.Error(code=pb.TIMED_OUT, retriable=True) if response is None else response.error
            if error.code in _DONE or not (error.retriable or effect in self.metadata.unmet):
                break
            node = self.world.nodes.get(error.leader.node_id) or self.any_node()
            await self.pause(0.4)
        self.on_changed(f"{what} ({error.message or 'ok'})", effect)

    def create_queue(self, request: pb.CreateQueueRequest) -> pb.Queue:
        """Run the world until every running node knows the new queue."""
        name = request.name

        def is_known_everywhere() -> bool:
            return all(name in broker.catalogue.queues for broker in self.world.brokers().values())

        self.spawn(self.change(f"create {name}", changing_queue(request), lambda state: name in state.queues))
        self.world.run_until(is_known_everywhere, 20.0, f"queue {name} is not created")
        return self.metadata.catalogue.queues[name]

    def on_changed(self, what: str, effect: Condition) -> None:
        self.require(effect not in self.metadata.unmet, f"a change is answered but not committed: {what}")
        self.world.count("metadata_changes")
