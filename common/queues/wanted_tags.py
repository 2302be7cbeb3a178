"""Which tags the consumers of a queue have asked for lately. Callers of WatchQueue share this through the nodes."""

from collections.abc import Mapping
from typing import Final

from quorumlog.proto.names import NAME_CHARACTERS_MAX
from quorumlog.proto.queue_headers import TAGS_MAX

ALL_TAGS: Final = ""
WANTED_SECONDS_MAX: Final = 3600.0


class WantedTags:
    """Each tag has an expiry time, in monotonic seconds. Tags that no filter could hold count as `ALL_TAGS`."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def add(self, wanted_ms: Mapping[str, int], now: float) -> None:
        """Keep each tag for at least that long."""
        self._until = until = {tag: end for tag, end in self._until.items() if now < end}
        for tag, ms in wanted_ms.items():
            fits = tag in until or (len(until) - (ALL_TAGS in until) < TAGS_MAX and len(tag) <= NAME_CHARACTERS_MAX)
            key = tag if fits else ALL_TAGS
            until[key] = max(until.get(key, now), now + min(ms / 1000, WANTED_SECONDS_MAX))

    def remaining_ms(self, now: float) -> dict[str, int]:
        """Return how much longer each tag is wanted."""
        return {tag: round((end - now) * 1000) for tag, end in self._until.items() if now < end}
