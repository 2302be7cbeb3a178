"""How a topic's chains relate to older ones, after a restore, a promotion, or a topic that was created again.

A chain is the sequence of files that holds a partition's records. Each of those events starts a new *life* of the
topic, with chains in a new folder. The link is a small JSON file in that folder.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from zlib import crc32

from quorumlog.archive.footer import FORMAT_VERSION, damaged, is_int64, parse_versioned
from quorumlog.archive.names import ChainId, parse_chain_id
from quorumlog.archive.store import Store

_FILE_NAME = "_link.json"
"""The underscore hides it from query engines."""
_FILE_BYTES_MAX = 4 << 20


@dataclass(frozen=True, slots=True)
class Link:
    """An operator's decision about a new life of a topic. `Link(None)` says that it is unrelated to all older ones.

    Otherwise, a partition's records below `offsets[partition]` are read from `continues`, and its own first file starts
    at that offset. What the older chain holds from there on is not part of this topic. A partition that `offsets` lacks
    takes nothing from the older chain.
    """

    continues: ChainId | None
    offsets: Mapping[int, int] = field(default_factory=dict)
    recovery: bool = False
    """Whether the link was made after `cluster recover`, which may give archived offsets to new records.

    That starts no new life: `continues` is the topic's present one. Only the partitions in `offsets` go on in the new
    folder. The others stay in the old one.
    """


def link_path(chain: ChainId) -> str:
    """Return where the link of `chain` is stored."""
    return f"{chain.folder}/{_FILE_NAME}"


def write_link(store: Store, chain: ChainId, link: Link) -> bool:
    """Store the link of `chain`, before its first file. Return False if it has another link, which then stays."""
    older = link.continues
    fields: dict[str, object] = {
        "continues": None if older is None else older.folder,
        "offsets": {str(partition): offset for partition, offset in link.offsets.items()},
    }
    if link.recovery:
        fields["recovery"] = True
    text = json.dumps({"version": FORMAT_VERSION, **fields, "crc": _crc(fields)}, sort_keys=True)
    return store.put_if_absent(link_path(chain), text.encode() + b"\n")


def read_link(store: Store, chain: ChainId) -> Link | None:
    """Return the link of `chain`; None if it has none, like a topic's first life. Raises ArchiveDamaged."""
    text = store.read(link_path(chain), start=0, end=_FILE_BYTES_MAX)
    return None if text is None else parse_link(text, f"{store.location}/{link_path(chain)}")


def parse_link(text: bytes, where: str) -> Link:
    """Parse what `write_link` has stored. `where` names the file in errors."""
    fields = parse_versioned(text, where)
    if fields.pop("crc", None) != _crc(fields):
        raise damaged(where, "it does not match its checksum")
    try:
        if fields["continues"] is None:
            return Link(continues=None)
        topic, _, name = fields["continues"].partition("/")
        offsets = {int(partition): offset for partition, offset in fields["offsets"].items()}
    except (KeyError, AttributeError, ValueError):
        raise damaged(where, "it has the wrong fields") from None
    older = parse_chain_id(topic, name)
    if older is None or topic in ("", ".", ".."):
        raise damaged(where, "it names no chain")
    if not all(is_int64(number) and number >= 0 for number in [*offsets, *offsets.values()]):
        raise damaged(where, "it has an invalid partition or offset")
    return Link(older, offsets, recovery=fields.get("recovery") is True)


def _crc(fields: Mapping[str, object]) -> int:
    return crc32(json.dumps(fields, sort_keys=True, separators=(",", ":")).encode())
