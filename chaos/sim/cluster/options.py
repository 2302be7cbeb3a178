"""The protocols and cluster features that a seed turns on."""

import random
from dataclasses import dataclass
from typing import Final

from quorumlog.node.metadata.features import NEWEST, OLDEST_SERVED

NAMES: Final = ("kafka", "share", "amqp", "permissions", "churn", "messaging", "mqtt", "jobs", "fair", "upgrade")
FAIR_SALT: Final = 547
"""It leaves `fair` off in the seeds that `dev/mutants` names for other bugs, so that those runs stay the same."""


@dataclass(frozen=True, slots=True)
class Options:
    """By default a run has gRPC clients only."""

    kafka: bool = False
    """An idempotent producer and a classic consumer group."""
    share: bool = False
    """An idempotent producer and a share group."""
    amqp: bool = False
    permissions: bool = False
    churn: bool = False
    """Concurrent streams of metadata changes."""
    messaging: bool = False
    """Clients of `Publish` and `Consume`."""
    mqtt: bool = False
    jobs: bool = False
    """A queue with `remember`, which needs the newest feature level."""
    fair: bool = False
    """A fair queue, which needs the newest feature level too."""
    level: int = NEWEST
    """The feature level at the start: this release's, or the previous one's."""

    @property
    def upgrade(self) -> bool:
        return self.level < NEWEST

    @property
    def names(self) -> list[str]:
        """The options that are on."""
        return [name for name in NAMES if getattr(self, name)]


def draw_options(seed: int) -> Options:
    """Uses its own random stream, so a new option changes no seed's cluster or fault schedule."""
    rng = random.Random(f"options {seed}")
    fair_rng = random.Random(f"fair {FAIR_SALT} {seed}")
    level = OLDEST_SERVED if rng.random() < 0.35 else NEWEST
    return Options(
        kafka=rng.random() < 0.4,
        share=rng.random() < 0.4,
        amqp=rng.random() < 0.5,
        permissions=rng.random() < 0.4,
        churn=rng.random() < 0.3,
        messaging=rng.random() < 0.5,
        mqtt=rng.random() < 0.4,
        jobs=rng.random() > 0.5 and level == NEWEST,
        fair=fair_rng.random() < 0.5 and level == NEWEST,
        level=level,
    )
