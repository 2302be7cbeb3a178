"""The process's one checker of schemas."""

from collections import OrderedDict
from hashlib import sha256
from typing import Final, override

from quorumlog.tools.registry.formats.checker import Checker
from quorumlog.tools.registry.formats.model import Parsed, Source

REMEMBERED_BYTES_MAX: Final = 8 << 20
_ENTRY_BYTES: Final = 512


class RememberingChecker(Checker):
    """Each producer registers its schema again when it starts. It should not wait while another schema is judged."""

    def __init__(self) -> None:
        super().__init__()
        self._parsed: OrderedDict[bytes, Parsed] = OrderedDict()
        """By the digest of the question. The most recently used comes last."""
        self._size_bytes = 0

    @override
    async def parse(self, source: Source, *, strict: bool = True) -> Parsed:
        """See Checker."""
        key = sha256(repr((source, strict)).encode()).digest()
        parsed = self._parsed.get(key) or await super().parse(source, strict=strict)
        if key not in self._parsed:
            self._parsed[key] = parsed
            self._size_bytes += _size(parsed)
        self._parsed.move_to_end(key)
        while self._size_bytes > REMEMBERED_BYTES_MAX:
            self._size_bytes -= _size(self._parsed.popitem(last=False)[1])
        return parsed


def _size(parsed: Parsed) -> int:
    return _ENTRY_BYTES + len(parsed.text) + len(parsed.serialized) + sum(map(len, parsed.java_texts or ()))
