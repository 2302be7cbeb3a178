"""Refuses nodes and clusters that are too old for this client. They would ignore parts of its requests."""

import re
from typing import Final

from quorumlog.errors import Fatal
from quorumlog.proto import client_pb2 as pb

OLDEST_RELEASE: Final = (0, 8)  # until 0.10
OLDEST_LEVEL: Final = 14  # until 0.10
"""The highest feature level of OLDEST_RELEASE."""
GROUP_STARTS_LEVEL: Final = 15  # until 0.10
"""From here on, a cluster stores a group's starts. Below it, a backup or a mirror stores them as commits."""


def _numbers_of(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d{1,9}", version)))


def check_release(address: str, version: str) -> None:
    """Raise Fatal unless this client supports a node that reports `version`."""
    if _numbers_of(version) < OLDEST_RELEASE:
        oldest = ".".join(map(str, OLDEST_RELEASE))
        raise Fatal(
            f"the node at {address} runs release {version[:40] or 'unknown'}, and this client needs {oldest} or later",
            hint="upgrade the nodes first, or use the client of their release",
            code="UNSUPPORTED_VERSION",
        )


def is_before_0_9(version: str) -> bool:  # until 0.10
    """Whether a node reports such a release. An empty `version` is not known yet."""
    return bool(version) and _numbers_of(version) < (0, 9)


def check_knows_settings(policy: pb.QueuePolicy, address: str, version: str) -> None:  # until 0.10
    """Raise Fatal if a node of 0.8 would ignore a queue's setting. Later nodes check the feature level themselves."""
    added = {
        "remember": policy.remember_ms,
        "fair_by": policy.fair_by_key,
        "max_running_per_key": policy.max_running_per_key,
    }
    setting = next((name for name, value in added.items() if value), None)
    if setting:
        check_is_0_9(setting, address, version)


def check_is_0_9(feature: str, address: str, version: str) -> None:  # until 0.10
    """Raise Fatal if a node is too old for a `feature` of 0.9, such as "fair_by"."""
    if is_before_0_9(version):
        raise Fatal(
            f"{feature} needs release 0.9, but the node at {address} runs {version[:40]}",
            hint="upgrade all nodes, and then run quorumlog cluster upgrade",
            code="UNSUPPORTED_VERSION",
        )


def check_level(level: int, action: str) -> None:
    """Raise Fatal if a cluster at feature level `level` is too old for `action`, such as "a restore"."""
    if level < OLDEST_LEVEL:
        raise Fatal(
            f"{action} needs cluster feature level {OLDEST_LEVEL}, but the cluster is at level {level or 1}",
            hint="run quorumlog cluster upgrade, or use the client of the nodes' release",
            code="UNSUPPORTED_VERSION",
        )
