"""How records are written to standard output."""

from collections.abc import Callable

from quorumlog.cli.errors import UsageError
from quorumlog.common.text import printable
from quorumlog.records import Record
from quorumlog.tools.notation.records import record_fields, timestamp_ms_of
from quorumlog.tools.notation.text import to_json

_ESCAPES = {"n": "\n", "t": "\t", "r": "\r", "0": "\0", "\\": "\\"}


_FIELDS: dict[str, Callable[[Record], bytes]] = {
    "k": lambda record: record.key or b"",
    "v": lambda record: record.value or b"",
    "t": lambda record: record.topic.encode(),
    "p": lambda record: b"%d" % record.partition,
    "o": lambda record: b"%d" % record.offset,
    "T": lambda record: b"%d" % timestamp_ms_of(record),
    "e": lambda record: b"%d" % record.leader_epoch,
    "h": lambda record: b",".join(name.encode() + b"=" + (value or b"") for name, value in record.headers),
}

FORMAT_HELP = (
    "%%k key, %%v value, %%t topic, %%p partition, %%o offset, %%T timestamp in ms, %%e leader epoch, %%h headers, "
    "%%%% a percent sign, \\n \\t \\0 as in C; a line end follows each record (default '%%v')"
)
"""For argparse, which wants percent signs doubled."""


def unescape(text: str) -> str:
    r"""Return `text` with \n, \t, \r, \0 and \\ read as in C; other backslashes stay."""
    result = []
    characters = iter(text)
    for character in characters:
        if character == "\\":
            following = next(characters, "")
            result.append(_ESCAPES.get(following, "\\" + following))
        else:
            result.append(character)
    return "".join(result)


def formatter(text: str, *, escape: bool = False) -> Callable[[Record], bytes]:
    """Return the function that writes a record as `text` says; `escape` makes its fields safe for a terminal.

    Raises:
        UsageError: it has a field that is not known.
    """
    parts: list[Callable[[Record], bytes]] = []
    pieces = iter(unescape(text).split("%"))
    parts.append(_constant(next(pieces)))
    for piece in pieces:
        if not piece:  # two percent signs in a row
            parts.append(_constant("%" + next(pieces, "")))
            continue
        field = _FIELDS.get(piece[0])
        if field is None:
            known = " ".join(f"%{name}" for name in _FIELDS)
            raise UsageError(f"--format has %{piece[0]}, which is not known", f"use {known} or %%")
        parts += [_escaped(field) if escape else field, _constant(piece[1:])]

    def write(record: Record) -> bytes:
        return b"".join(part(record) for part in parts) + b"\n"

    return write


def _escaped(field: Callable[[Record], bytes]) -> Callable[[Record], bytes]:
    return lambda record: printable(field(record).decode(errors="backslashreplace"), keep="\t\n").encode()


def _constant(text: str) -> Callable[[Record], bytes]:
    data = text.encode()
    return lambda _: data


def record_json(record: Record) -> bytes:
    """Return a record as one line of JSON."""
    return to_json(record_fields(record)).encode() + b"\n"
