"""HTTP/2 header blocks (RFC 7541), through the `hpack` package."""

from collections.abc import Iterable
from functools import lru_cache
from typing import cast

import hpack

Header = tuple[bytes, bytes]


def encode(headers: Iterable[Header]) -> bytes:
    """Return a header block that uses no dynamic table, and so is valid on any connection."""
    return b"".join(map(_encode_header, headers))


@lru_cache(maxsize=128)
def _encode_header(header: Header) -> bytes:
    # Not `Encoder.encode`, which writes the whole block, with its credentials, to the debug log.
    return hpack.Encoder().add(header, sensitive=True)


class Decoder:
    """Decodes the header blocks of one connection, which share a table."""

    def __init__(self, headers_bytes_max: int) -> None:
        self._decoder = hpack.Decoder(max_header_list_size=headers_bytes_max)

    def decode(self, block: bytes) -> list[Header]:
        """Return the headers of a block. Raises ValueError if it is malformed, or expands beyond the limit."""
        try:
            return cast("list[Header]", self._decoder.decode(block, raw=True))
        except hpack.HPACKError as error:
            raise ValueError(str(error)) from None
