"""HTTP/2 header compression (RFC 7541): a full decoder, and an encoder that writes only literals."""

from collections import deque
from collections.abc import Iterable
from functools import cache

Header = tuple[bytes, bytes]

TABLE_BYTES = 4096
_ENTRY_OVERHEAD_BYTES = 32

# Appendix A.
_STATIC_TEXT = (
    b":authority|:method=GET|:method=POST|:path=/|:path=/index.html|:scheme=http|:scheme=https|:status=200|"
    b":status=204|:status=206|:status=304|:status=400|:status=404|:status=500|accept-charset|"
    b"accept-encoding=gzip, deflate|accept-language|accept-ranges|accept|access-control-allow-origin|age|allow|"
    b"authorization|cache-control|content-disposition|content-encoding|content-language|content-length|"
    b"content-location|content-range|content-type|cookie|date|etag|expect|expires|from|host|if-match|"
    b"if-modified-since|if-none-match|if-range|if-unmodified-since|last-modified|link|location|max-forwards|"
    b"proxy-authenticate|proxy-authorization|range|referer|refresh|retry-after|server|set-cookie|"
    b"strict-transport-security|transfer-encoding|user-agent|vary|via|www-authenticate"
)
_STATIC = [(name, value) for name, _, value in (entry.partition(b"=") for entry in _STATIC_TEXT.split(b"|"))]

# Appendix B, as one base-32 digit per byte value. The code is canonical, so the lengths determine it.
_CODE_LENGTHS = (
    "dnsssssssoussussssssssusssssssss6aacd68baa8b8666555666666678f6ca"
    "d67777777777777777777777878djde6f56565666577666567655677777fbeds"
    "kmkkmmmnmnnnnnonoomnonnnnlmnmnnomlkmmnnlnmmolmnnllmlnmnnkmmmnmmn"
    "qqkjmnmpqqqrrqopjlqrrqrollqqsrrrkoklmllnmmppooqnqrqqrrrrrsrrrrrq"
)


def encode(headers: Iterable[Header]) -> bytes:
    """Return a header block."""
    block = bytearray()
    for header in headers:
        block.append(0)
        for text in header:
            block.append(min(len(text), 127))
            if (rest := len(text) - 127) >= 0:
                while rest > 127:
                    block.append(rest & 127 | 128)
                    rest >>= 7
                block.append(rest)
            block += text
    return bytes(block)


class Decoder:
    """Decodes the header blocks of one connection, which share a table."""

    def __init__(self) -> None:
        self._table: deque[Header] = deque()
        self._size_bytes = 0
        self._capacity_bytes = TABLE_BYTES

    def decode(self, block: bytes) -> list[Header]:
        """Return the headers of a block. Raises ValueError or IndexError if it is malformed."""
        headers, at = [], 0
        while at < len(block):
            first = block[at]
            if first & 0x80:
                index, at = _integer(block, at, 0x7F)
                headers.append(self._entry(index))
            elif first & 0x60 == 0x20:
                self._capacity_bytes, at = _integer(block, at, 0x1F)
                if self._capacity_bytes > TABLE_BYTES:
                    raise ValueError("header table too large")
            else:
                index, at = _integer(block, at, 0x3F if first & 0x40 else 0x0F)
                name, at = (self._entry(index)[0], at) if index else _string(block, at)
                value, at = _string(block, at)
                headers.append((name, value))
                if first & 0x40:
                    self._table.appendleft((name, value))
                    self._size_bytes += len(name) + len(value) + _ENTRY_OVERHEAD_BYTES
            while self._size_bytes > self._capacity_bytes:
                self._size_bytes -= sum(map(len, self._table.pop())) + _ENTRY_OVERHEAD_BYTES
        return headers

    def _entry(self, index: int) -> Header:
        if index == 0:
            raise ValueError("header index 0")
        return _STATIC[index - 1] if index <= len(_STATIC) else self._table[index - len(_STATIC) - 1]


def _integer(block: bytes, at: int, mask: int) -> tuple[int, int]:
    value = block[at] & mask
    if value < mask:
        return value, at + 1
    for shift in range(0, 35, 7):
        at += 1
        value += (block[at] & 127) << shift
        if block[at] < 128:
            return value, at + 1
    raise ValueError("integer too long")


def _string(block: bytes, at: int) -> tuple[bytes, int]:
    length, start = _integer(block, at, 0x7F)
    text = block[start : start + length]
    if len(text) < length:
        raise ValueError("truncated string")
    return _huffman_decode(text) if block[at] & 0x80 else text, start + length


@cache
def _symbols() -> dict[int, int]:
    """Map each code, with a 1 bit in front that marks its length, to its byte."""
    symbols, code, previous = {}, 1, 0
    for length, symbol in sorted((int(digit, 32), symbol) for symbol, digit in enumerate(_CODE_LENGTHS)):
        code <<= length - previous
        symbols[code] = symbol
        code, previous = code + 1, length
    return symbols


def _huffman_decode(data: bytes) -> bytes:
    symbols, text, code = _symbols(), bytearray(), 1
    for byte in data:
        for shift in range(7, -1, -1):
            code = code << 1 | byte >> shift & 1
            if code in symbols:
                text.append(symbols[code])
                code = 1
        if code >> 30:
            break
    if code > 0xFF or code & (code + 1):  # the padding is at most seven 1 bits
        raise ValueError("invalid Huffman code")
    return bytes(text)
