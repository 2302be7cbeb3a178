"""How many frames may be on their way to a peer.

A node reads one frame in two turns of its loop, however small the frame is, and sockets have room for tens of thousands
of them. To a busy node, one frame per turn of the sender would arrive later and later, by seconds, and votes and
heartbeats with it. So the receiver says what it has read, and what cannot be sent meanwhile goes in one frame.
"""

from __future__ import annotations

from typing import Final

RECEIPT_FRAMES: Final = 4
"""The receiver writes a receipt for so many."""

UNREAD_FRAMES_MAX: Final = 2 * RECEIPT_FRAMES
"""So many go in one round trip. It is not more where the way is long: from here, that looks like a busy peer."""

PAUSE_SECONDS_MAX: Final = 0.25
"""Between two frames, receipt or not: a node whose receipts are late or lost must not take this one for silent."""


class Window:
    """The frames of one stream that have no receipt yet. All times are seconds."""

    def __init__(self) -> None:
        self._unread_frames = 0
        self._sent_at = 0.0

    def pause_seconds(self, now: float) -> float:
        """How long the next frame has to wait, unless a receipt comes; 0 when it may go."""
        if self._unread_frames < UNREAD_FRAMES_MAX:
            return 0.0
        return max(0.0, self._sent_at + PAUSE_SECONDS_MAX - now)

    def on_sent(self, now: float) -> None:
        """A frame goes."""
        self._unread_frames += 1
        self._sent_at = now

    def on_receipt(self, frames: int) -> None:
        """The peer has read so many more."""
        self._unread_frames = max(0, self._unread_frames - frames)
