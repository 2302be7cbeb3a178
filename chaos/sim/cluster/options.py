"""The protocols and cluster features that a seed turns on."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final

from quorumlog.node.metadata.features import NEWEST, FeatureLevel

NAMES: Final = ("kafka", "share", "amqp", "permissions", "churn", "messaging", "mqtt", "upgrade")
OLD_LEVELS: Final = (FeatureLevel.BASE, FeatureLevel.BLOB_FILES, FeatureLevel.BLOB_FILES, FeatureLevel.RELEASE_0_3)
"""The feature levels of earlier releases. That of 0.2 is doubled, since most behaviour changes between 0.2 and 0.3."""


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
    level: int = NEWEST
    """The feature level at the start."""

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
    level = rng.choice(OLD_LEVELS) if rng.random() < 0.35 else NEWEST
    previous_level_rng = random.Random(f"previous level {seed}")
    if level == NEWEST and previous_level_rng.random() < 0.2:
        level = FeatureLevel.RELEASE_0_6  # the only old level with `Consume` and MQTT
    return Options(
        kafka=rng.random() < 0.4,
        share=rng.random() < 0.4,
        amqp=rng.random() < 0.5,
        permissions=rng.random() < 0.4 and level >= FeatureLevel.SECURITY,
        churn=rng.random() < 0.3,
        messaging=rng.random() < 0.5 and level >= FeatureLevel.CONSUME,
        mqtt=rng.random() < 0.4 and level >= FeatureLevel.MQTT,
        level=level,
    )
