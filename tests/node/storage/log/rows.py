"""Rows of a log that this release cannot read."""

from quorumlog.proto.crc32c import crc32c


def of_later_release(data: bytes) -> bytes:
    """A stored entry, of a kind that only a later release knows."""
    summed = data[:1] + bytes([200]) + data[2:56]
    return summed + crc32c(summed).to_bytes(4, "big") + data[60:]
