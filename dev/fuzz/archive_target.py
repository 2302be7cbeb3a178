"""The JSON that describes an archive's files and links. Parquet itself is parsed by pyarrow."""

import json
from contextlib import suppress
from zlib import crc32

from quorumlog.archive.footer import parse_footer
from quorumlog.archive.links import Version1Link, parse_link
from quorumlog.errors import ArchiveError


def archive(data: bytes) -> None:
    """The input is refused, or is a footer that leads a reader forward, or a link with offsets."""
    with suppress(ArchiveError):
        footer = parse_footer(data, "a file")
        assert footer.name_offset < footer.end
        assert footer.gap.stop <= footer.end
        assert parse_footer(footer.to_json().encode(), "a file").row_groups == footer.row_groups
    with suppress(ArchiveError):
        link = parse_link(_with_checksum(data), "logs", "a link")
        # `range` raises for an offset that is no integer.
        if isinstance(link, Version1Link):
            offsets = list(link.offsets.values())
        else:
            offsets = [stage.start for lineage in link.partitions.values() for stage in lineage.stages]
        assert all(range(offset).stop >= 0 for offset in offsets)


def _with_checksum(data: bytes) -> bytes:
    """Give a JSON object the right `crc`, so that the parser gets past that check. Other input stays as it is."""
    try:
        fields = json.loads(data)
        covered = {name: value for name, value in fields.items() if name not in ("version", "crc")}
        crc = crc32(json.dumps(covered, sort_keys=True, separators=(",", ":")).encode())
        return json.dumps(fields | {"crc": crc}).encode()
    except ValueError, AttributeError, RecursionError:
        return data
