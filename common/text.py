"""Decodes text files as editors save them, and prepares text for terminals, logs and systemd's journal."""

import json
import logging
import os
import sys
import unicodedata
from collections.abc import Sequence
from pathlib import Path
from typing import Final, override

FILE_BYTES_MAX: Final = 16 << 20
EXAMPLES_MAX: Final = 3
"""How many names `first_few` shows by default."""

_PRIORITIES: Final = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))
_DEBUG: Final = 7


class TextInvalid(ValueError):
    """A file is not readable text. The message gives the cause and the fix; the caller adds the file's name."""


def encoding_of(data: bytes, default: str = "utf-8") -> str:
    """Return the encoding that a byte order mark names, or else `default`. Decoding keeps the mark of UTF-8."""
    encoding = json.detect_encoding(data)
    # Its other answers are guesses from NUL bytes, which would take binary data for text.
    return encoding.removesuffix("-sig") if encoding in ("utf-8-sig", "utf-16", "utf-32") else default


def decode_text(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 or UTF-32 with a byte order mark. Marks are removed and all line ends become LF.

    Raises:
        TextInvalid: the data is binary, or in another encoding.
    """
    encoding = encoding_of(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding).count("\n") + 1
        raise TextInvalid(f"line {line} is not valid {encoding.upper()}; save the file as UTF-8") from None
    if "\0" in text:
        raise TextInvalid("it has NUL bytes (binary data, or UTF-16 without a byte order mark); save the file as UTF-8")
    # Concatenated files, such as a certificate chain, have a mark at the start of each part.
    return text.replace("\r\n", "\n").replace("\r", "\n").replace("\n\ufeff", "\n").lstrip("\ufeff")


def read_text(path: Path, max_bytes: int = FILE_BYTES_MAX) -> str:
    """Read a file and decode it with `decode_text`.

    Raises:
        OSError: the file cannot be read.
        TextInvalid: it is not text, or is larger than `max_bytes`.
    """
    with path.open("rb") as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise TextInvalid(f"it is larger than the limit of {max_bytes} bytes; check that it is the right file")
    return decode_text(data)


def read_password(path: Path) -> str:
    """Read a file with one line, without the white space around it. Raises TextInvalid, which never quotes it."""
    try:
        password = read_text(path, 1 << 16).strip()
    except OSError as error:
        raise TextInvalid(error.strerror) from None
    if not password or "\n" in password:
        raise TextInvalid("it has several lines" if password else "it is empty")
    return password


def size(size_bytes: int) -> str:
    """Return a number of bytes for people."""
    value = float(size_bytes)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if value < 1024:
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= 1024
    return f"{value:.1f} TiB"


def first_few(names: Sequence[str], shown: int = EXAMPLES_MAX) -> str:
    """List the first few names, and count the rest: "a, b, c and 2 more"."""
    return ", ".join(names[:shown]) + and_more(len(names) - shown)


def and_more(count: int) -> str:
    """Return " and 2 more", to follow the examples of a list; nothing unless `count` is positive."""
    return f" and {count} more" if count > 0 else ""


def folded(text: str) -> str:
    """Return text for a search, in which neither case counts, nor whether an accent is a character of its own."""
    return unicodedata.normalize("NFC", text.casefold())


def printable(text: str, keep: str = "") -> str:
    r"""Replace control and other invisible characters, except those in `keep`, with escapes such as `\x1b`."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char in keep else ascii(char)[1:-1] for char in text)


def is_journal() -> bool:
    """Whether standard error goes to the journal. The variable alone is no proof, because children inherit it."""
    if not (stream := os.environ.get("JOURNAL_STREAM")):
        return False
    try:
        found = os.fstat(sys.stderr.fileno())
    except AttributeError, OSError, ValueError:
        return False
    return stream == f"{found.st_dev}:{found.st_ino}"


def with_priority(text: str, level: int) -> str:
    """Return text for standard error. For the journal, each line begins with the level's priority, as in `<3>`."""
    if not is_journal():
        return text
    priority = next((priority for lowest, priority in _PRIORITIES if level >= lowest), _DEBUG)
    return "\n".join(line and f"<{priority}>{line}" for line in text.split("\n"))


class _Formatter(logging.Formatter):
    @override
    def format(self, record: logging.LogRecord) -> str:
        return with_priority(super().format(record), record.levelno)


def log_to_stderr(layout: str, level: int | str | None = None) -> None:
    """Like `logging.basicConfig`. Lines begin with the time, or for the journal, which adds that, with a priority."""
    handler = logging.StreamHandler()
    handler.setFormatter(_Formatter(layout) if is_journal() else logging.Formatter(f"%(asctime)s {layout}"))
    logging.basicConfig(level=level, handlers=[handler])
