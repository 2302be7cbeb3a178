"""Splits the input of `produce` into lines, as raw bytes or as text, without holding more than one line."""

import codecs
import io
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, override

from quorumlog.cli.errors import CommandFailed
from quorumlog.common.text import encoding_of

LINE_BYTES_MAX = 16 << 20
"""No topic accepts a larger batch. A shorter line may still be over the limit of its topic."""

ENCODING_HINT = "save the file as UTF-8, or name its encoding, as in --encoding cp1252 or --encoding utf-16-le"

Line = tuple[int, bytes]
"""A line number, from 1, and the line without its end."""


def raw_lines(source: BinaryIO, first: bytes = b"") -> Iterator[Line]:
    """Split at LF and keep every other byte. `first` is the first line, if it was read already."""
    number = 0
    while line := first or source.readline(LINE_BYTES_MAX + 1):
        first = b""
        number += 1
        line = line.removesuffix(b"\n")
        if len(line) > LINE_BYTES_MAX:
            raise CommandFailed(
                f"line {number}: a record of more than {LINE_BYTES_MAX} bytes is over the limit of every topic",
                "send a smaller one, or keep the payload elsewhere and send a reference",
            )
        yield number, line


def text_lines(source: BinaryIO, encoding: str = "utf-8") -> Iterator[Line]:
    """Split at LF or CRLF, drop byte order marks, and convert other encodings to UTF-8.

    A byte order mark overrides `encoding`. UTF-8 is not validated, so binary lines pass unchanged.
    """
    first = source.readline(LINE_BYTES_MAX + 1)
    if not first:
        return
    encoding = encoding_of(first, encoding)
    if encoding != "utf-8":
        source = io.BufferedReader(_Transcoder(first, getattr(source, "read1", source.read), encoding))
        first = b""
    for number, line in raw_lines(source, first):
        # `cat a b` puts a mark at the start of a later line.
        yield number, line.removeprefix(codecs.BOM_UTF8).removesuffix(b"\r")


class _Transcoder(io.RawIOBase):
    """Presents `head`, followed by what `read` returns, as UTF-8."""

    def __init__(self, head: bytes, read: Callable[[int], bytes], encoding: str) -> None:
        self._read = read
        self._encoding = encoding
        self._decoder = codecs.getincrementaldecoder(encoding)()
        self._pending = self._convert(head, final=False)

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: Any, /) -> int:
        while not (count := self._pending.readinto(buffer)):
            data = self._read(io.DEFAULT_BUFFER_SIZE)
            self._pending = self._convert(data, final=not data)
            if not data:
                return self._pending.readinto(buffer)
        return count

    def _convert(self, data: bytes, *, final: bool) -> io.BytesIO:
        try:
            return io.BytesIO(self._decoder.decode(data, final).encode())
        except UnicodeError as error:
            raise CommandFailed(
                f"the input is not valid {self._encoding.upper()}: {getattr(error, 'reason', error)}",
                "save the file as UTF-8, or use --raw for binary data",
            ) from None


def decode_line(number: int, line: bytes) -> str:
    """Return a line of a format that must be text. Raises CommandFailed."""
    if b"\0" in line:
        raise CommandFailed(f"line {number} has NUL bytes: binary, or UTF-16 without a byte order mark", ENCODING_HINT)
    try:
        return line.decode()
    except UnicodeDecodeError:
        raise CommandFailed(f"line {number} is not valid UTF-8", ENCODING_HINT) from None
