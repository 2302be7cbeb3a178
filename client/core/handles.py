"""The handle of a delayed message or a half message (one that stays invisible until it is committed).

A handle is text that can be stored, and used by any client.
"""

import base64
import re
import zlib
from typing import NamedTuple, Self, override

from quorumlog.errors import InvalidRequest

_FORM = re.compile(r"([A-Za-z0-9._-]{1,249}):([0-9]{1,9}):([a-z2-7]{45})")


class Handle(NamedTuple):
    """Identifies one pending message. Its text has a checksum, so that a typo cannot cancel another message."""

    topic: str
    topic_id: bytes
    partition: int
    timer_id: int

    @override
    def __str__(self) -> str:
        place, ids = f"{self.topic}:{self.partition}:", self.topic_id + self.timer_id.to_bytes(8)
        checksum = zlib.crc32(place.encode() + ids).to_bytes(4)
        return place + base64.b32encode(ids + checksum).decode().rstrip("=").lower()

    @classmethod
    def parse(cls, text: object) -> Self:
        """Read a handle. Raises InvalidRequest."""
        if isinstance(text, str) and (match := _FORM.fullmatch(text.strip())):
            ids = base64.b32decode(match[3].upper() + "===")
            handle = cls(match[1], ids[:16], int(match[2]), int.from_bytes(ids[16:24]))
            if str(handle) == match[0]:
                return handle
        raise InvalidRequest(
            f"{text!r:.320} is not a message handle",
            hint="pass it unchanged from send(..., delay=...).result().handle or quorumlog produce --delay",
        )
