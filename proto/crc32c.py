"""CRC-32C (Castagnoli), the check over batches and entries."""

from collections.abc import Callable
from typing import Final

import google_crc32c

extend_crc32c: Final[Callable[[int, bytes], int]] = google_crc32c.extend
"""`crc32c` as (seed, bytes), for loops over inputs so short that a Python call would cost more than the sum."""


def crc32c(data: bytes | bytearray | memoryview, seed: int = 0) -> int:
    """Return the CRC-32C of `data` as an unsigned 32-bit number.

    `seed` is the CRC of what came before, so `crc32c(b, crc32c(a)) == crc32c(a + b)`. A memoryview or bytearray is
    copied once, because the library takes `bytes` only.
    """
    return extend_crc32c(seed, data if type(data) is bytes else bytes(data))
