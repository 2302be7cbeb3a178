"""The `cursor` with which a search of a topic continues. As text: `OFFSETS;TOPIC_ID;BEGAN_MS;ENDS`."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

from quorumlog.console.arguments import OFFSET_MAX, whole_number


@dataclass(frozen=True, slots=True)
class SearchCursor:
    """A link to one record has only `offsets`. Without those too, the search begins."""

    offsets: Mapping[int, int]
    """The next offset to read, by partition."""
    topic_id: str
    """Hexadecimal. The offsets mean nothing in a topic that was created again under the same name."""
    began_ms: int | None
    """When the search began, so that a time such as @-1h is the same on every page."""
    ends: Mapping[int, int]
    """By partition, for a search that must finish while the topic grows. Empty for one that follows the topic."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises HttpError."""
        offsets, topic_id, began, ends, *_ = f"{text};;;".split(";")
        began_ms = whole_number("a cursor's time", began, 0, OFFSET_MAX) if began else None
        return cls(parse_offsets(offsets), topic_id, began_ms, parse_offsets(ends))

    def to_text(self) -> str:
        return f"{offsets_text(self.offsets)};{self.topic_id};{self.began_ms or ''};{offsets_text(self.ends)}"


def offsets_text(offsets: Mapping[int, int]) -> str:
    """Such as `0:17,1:4`."""
    return ",".join(f"{partition}:{offset}" for partition, offset in offsets.items())


def parse_offsets(text: str) -> dict[int, int]:
    """Read `offsets_text`. Raises HttpError."""
    offsets = {}
    for entry in filter(None, text.split(",")):
        number, _, offset = entry.partition(":")
        offsets[whole_number("a cursor's partition", number)] = whole_number("a cursor's offset", offset, 0, OFFSET_MAX)
    return offsets
