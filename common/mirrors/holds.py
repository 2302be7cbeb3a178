"""The consumer group by which a mirror holds tombstones at a quorumlog source, until it has copied them."""

from typing import Final

GROUP_PREFIX: Final = "quorumlog-mirror-"
RENEW_SECONDS: Final = 60.0
"""A running mirror repeats unchanged commits this often, as a sign of life."""
SILENT_SECONDS: Final = 10 * RENEW_SECONDS
"""With older commits, its mirror counts as gone."""


def hold_group(mirror: str, target_cluster_id: bytes) -> str:
    """The group's name. It has the copy's cluster id, because two standbys may give their mirrors the same name."""
    return f"{GROUP_PREFIX}{mirror}-{target_cluster_id.hex()[:8]}"


def is_mirror_group(group: str) -> bool:
    """Whether a mirror commits to the consumer group of this name."""
    return group.startswith(GROUP_PREFIX)
