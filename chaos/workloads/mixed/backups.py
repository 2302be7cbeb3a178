"""Takes backups under load, and restores them into new clusters."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import override

from quorumlog.aio.cluster import Cluster
from quorumlog.chaos.cluster.clients import STOP_SECONDS
from quorumlog.chaos.workloads.mixed.layout import TRIMMED
from quorumlog.chaos.workloads.mixed.messages import Actor
from quorumlog.chaos.workloads.program import LOOK_SECONDS, Stage
from quorumlog.proto.backup_pb2 import CheckpointResponse
from quorumlog.tools.backup.create import BackupRun
from quorumlog.tools.backup.folder import Folder
from quorumlog.tools.backup.remote import Partition, Remote
from quorumlog.tools.backup.restore import RestoreRun
from quorumlog.util.clock import monotonic

PAUSE_SECONDS = 5.0
DELAY_SECONDS = 3.0
TIMEOUT_SECONDS = 60.0
OVERTIME_SECONDS = STOP_SECONDS * 2 / 3


@dataclass(frozen=True)
class _SlowRemote(Remote):
    """Reads one topic's acks late, as a backup of many partitions would. Jobs get done between two checkpoints."""

    stages: list[str]

    @override
    async def checkpoint(
        self, partition: Partition, terms: Iterable[int] = (), *, release: bool = False
    ) -> CheckpointResponse:
        if partition.topic.name == TRIMMED and self.stages[-1].startswith("saving state"):
            await asyncio.sleep(DELAY_SECONDS)
        return await super().checkpoint(partition, terms, release=release)


def _folder(stage: Stage) -> Folder:
    """The backup folder. It is beside the nodes' data, which only a failed run keeps."""
    return Folder(stage.orders.directory / "data" / "backups")


def completed(stage: Stage) -> list[int]:
    """The numbers of the complete backups."""
    folder = _folder(stage)
    return folder.numbers() if Path(folder.location).exists() else []


async def until_one_is_complete(stage: Stage) -> None:
    """When it is time to end, give the first backup a little longer: a run without one is invalid."""
    await stage.stopping.wait()
    deadline = monotonic() + OVERTIME_SECONDS
    while not completed(stage) and monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(LOOK_SECONDS)


@asynccontextmanager
async def _connect(actor: Actor, addresses: Sequence[str]) -> AsyncIterator[Cluster]:
    cluster = Cluster(list(addresses), actor.name, actor.rng)
    try:
        await cluster.connect(TIMEOUT_SECONDS)
        yield cluster
    finally:
        await cluster.close()


async def back_up(actor: Actor) -> None:
    """Wait, then add a backup. Raises QuorumlogError."""
    await asyncio.sleep(PAUSE_SECONDS)
    folder = _folder(actor.stage)
    async with _connect(actor, actor.stage.orders.bootstrap) as cluster:
        with folder.locked(write=True), actor.doing("backup", backup=len(folder.numbers()) + 1):
            remote = _SlowRemote(cluster, TIMEOUT_SECONDS, [])
            await BackupRun(remote, folder, lambda stage, _: remote.stages.append(stage)).run()


async def restore(actor: Actor, number: int, address: str) -> None:
    """Restore without retention, which would remove evidence. Raises QuorumlogError."""
    folder = _folder(actor.stage)
    async with _connect(actor, [address]) as cluster:
        run = RestoreRun(Remote(cluster, TIMEOUT_SECONDS), folder, folder.load(number), lambda *_: None)
        await run.run(None, {"retention.ms": "-1", "retention.bytes": "-1"})
