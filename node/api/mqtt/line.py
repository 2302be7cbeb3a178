"""Keeps packets in order while some of them wait for a commit."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class Place:
    """A packet that may be sent once it is ready."""

    packet: bytes
    is_ready: bool = False


class Line:
    """Appends to `output`."""

    __slots__ = ("_output", "_places", "size_bytes")

    def __init__(self, output: list[bytes]) -> None:
        self.size_bytes = 0
        self._output = output
        self._places: list[tuple[Place, int]] = []

    def __len__(self) -> int:
        return len(self._places)

    def send(self, packet: bytes) -> None:
        """Send a packet as soon as those before it are sent."""
        if self._places:
            self.hold(packet).is_ready = True
        else:
            self._output.append(packet)

    def hold(self, packet: bytes) -> Place:
        self._places.append((place := Place(packet), len(packet)))
        self.size_bytes += len(packet)
        return place

    def flush(self) -> None:
        """Send the packets that have become ready."""
        sent = 0
        for place, size_bytes in self._places:
            if not place.is_ready:
                break
            self._output.append(place.packet)
            self.size_bytes -= size_bytes
            sent += 1
        del self._places[:sent]
