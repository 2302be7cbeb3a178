"""MQTT's topic names and filters, as UTF-8 bytes: which are valid, which match, and a trie to look them up in.

A name consists of *levels*, separated by `/`. In a filter, `+` matches one level, and a final `#` any number, even
none. A wildcard in the first level does not match a topic that begins with `$`.
"""

import re
from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, Final

LEVELS_MAX: Final = 32
TEXT_BYTES_MAX: Final = 65_535
SHARE_PREFIX: Final = b"$share/"

_NONCHARACTERS: Final = "".join(chr(plane << 16 | low) for plane in range(17) for low in (0xFFFE, 0xFFFF))
_find_forbidden: Final = re.compile(f"[\0-\x1f\x7f-\x9f\ufdd0-\ufdef{_NONCHARACTERS}]").search


def is_text(data: bytes) -> bool:
    """Whether this is UTF-8 that every MQTT client accepts.

    Some clients disconnect at a control character, and would do so again each time that the message is resent.
    """
    try:
        text = data.decode()
    except UnicodeError:
        return False
    return len(data) <= TEXT_BYTES_MAX and (text.isprintable() or not _find_forbidden(text))


def is_topic(name: bytes) -> bool:
    """Whether a message can have this topic."""
    return bool(name) and b"+" not in name and b"#" not in name and name.count(b"/") < LEVELS_MAX and is_text(name)


def is_filter(name: bytes) -> bool:
    """Whether this is a valid filter: each wildcard is a whole level, and `#` only the last."""
    if not name or name.count(b"/") >= LEVELS_MAX or not is_text(name):
        return False
    levels = name.split(b"/")
    return b"#" not in levels[:-1] and not any(len(one) > 1 and (b"+" in one or b"#" in one) for one in levels)


def shared_filter(name: bytes) -> bytes | None:
    """The FILTER of `$share/GROUP/FILTER`, which is empty if the name is malformed. None for any other name."""
    if not name.startswith(SHARE_PREFIX):
        return None
    group, _, rest = name.removeprefix(SHARE_PREFIX).partition(b"/")
    return rest if is_topic(group) else b""


def overlap(one: bytes, other: bytes) -> bool:
    """Whether some topic matches both filters."""
    if one.startswith(b"$") and other.startswith((b"+", b"#")):
        return False
    if other.startswith(b"$") and one.startswith((b"+", b"#")):
        return False
    short, long = sorted((one.split(b"/"), other.split(b"/")), key=len)
    for short_level, long_level in zip(short, long, strict=False):
        if b"#" in (short_level, long_level):
            return True
        if short_level != long_level and b"+" not in (short_level, long_level):
            return False
    # The longer filter may have only a `#` left, which also matches no level at all.
    return long[len(short) :] in ([], [b"#"])


def intersection(one: bytes, other: bytes) -> bytes:
    """The filter for the topics that match both of two filters which `overlap`."""
    levels: list[bytes] = []
    first = one.split(b"/")
    second = other.split(b"/")
    for depth, (left, right) in enumerate(zip(first, second, strict=False)):
        if b"#" in (left, right):
            return b"/".join(levels + (second if left == b"#" else first)[depth:])
        levels.append(right if left == b"+" else left)
    return b"/".join(levels)


class Trie[V]:
    """Maps topics or filters to values. A node is a dict of its children by level, and has its own value under None."""

    __slots__ = ("_root",)

    def __init__(self) -> None:
        self._root: dict[bytes | None, Any] = {}

    def __bool__(self) -> bool:
        return bool(self._root)

    def get(self, path: bytes) -> V | None:
        node = self._root
        for level in path.split(b"/"):
            if level not in node:
                return None
            node = node[level]
        return node.get(None)

    def put(self, path: bytes, value: V) -> None:
        node = self._root
        for level in path.split(b"/"):
            node = node.setdefault(level, {})
        node[None] = value

    def delete(self, path: bytes) -> None:
        levels = path.split(b"/")
        nodes = [self._root]
        for level in levels:
            if level not in nodes[-1]:
                return
            nodes.append(nodes[-1][level])
        nodes[-1].pop(None, None)
        # Remove the nodes that are now empty, from the leaf upward.
        for depth in reversed(range(len(levels))):
            if nodes[depth + 1]:
                break
            del nodes[depth][levels[depth]]

    def of_filters(self, topic: bytes) -> list[V]:
        """In a trie of filters, the values of those that match a topic.

        A value may come twice if `topic` itself has a wildcard as a level.
        """
        found: list[V] = []
        nodes = [self._root]
        wildcards_match = not topic.startswith(b"$")
        for level in topic.split(b"/"):
            deeper = []
            for node in nodes:
                if level in node:
                    deeper.append(node[level])
                if wildcards_match and b"+" in node:
                    deeper.append(node[b"+"])
                if wildcards_match and b"#" in node:
                    found.append(node[b"#"][None])
            if not deeper:
                return found
            nodes = deeper
            wildcards_match = True
        for node in nodes:
            if None in node:
                found.append(node[None])
            if b"#" in node:
                found.append(node[b"#"][None])
        return found

    def of_topics(self, pattern: bytes) -> Iterator[V | None]:
        """In a trie of topics, yield the values of those that match the filter `pattern`.

        It also yields None for every other node that it visits, so that the caller can pause a long search. The trie
        may change during a pause.
        """
        return self._walk(self._root, pattern.split(b"/"))

    def of_topics_in_order(self, pattern: bytes, after: bytes) -> Iterator[V | None]:
        """Like `of_topics`, but sorted by levels, and only those that follow the topic `after`, unless it is empty."""
        return self._walk_in_order(self._root, pattern.split(b"/"), after.split(b"/") if after else None)

    def _walk_in_order(
        self, node: dict[bytes | None, Any], levels: list[bytes], after: list[bytes] | None
    ) -> Iterator[V | None]:
        """Visit `node` and those below it that match `levels`, the rest of the filter, in sorted order.

        The walk resumes after a given topic. While it descends toward that topic, `after` has the topic's levels below
        `node`, and no value is yielded. In the branches that sort after that topic, `after` is None.
        """
        is_match = after is None and levels in ([], [b"#"])
        yield node.get(None) if is_match else None
        # Choose the children to visit: none at the filter's end, the one that it names, or all for a wildcard.
        names = levels[:1]
        if names in ([b"+"], [b"#"]):
            names = sorted(one for one in node if one is not None and not (node is self._root and one[:1] == b"$"))
        if after:
            names = names[bisect_left(names, after[0]) :]
        rest = levels if levels == [b"#"] else levels[1:]
        for name in names:
            if name in node:  # it may have been deleted during a pause
                child_after = after[1:] if after and name == after[0] else None
                yield from self._walk_in_order(node[name], rest, child_after)

    def first_levels(self) -> list[bytes]:
        """The distinct first levels of all paths."""
        return [name for name in self._root if name is not None]

    def of_all_topics(self) -> Iterator[V | None]:
        """Like `of_topics` for `#`, but with the topics that begin with `$`."""
        for name in list(self._root):
            if name in self._root:
                yield from self._walk(self._root[name], [b"#"])

    def _walk(self, node: dict[bytes | None, Any], levels: list[bytes]) -> Iterator[V | None]:
        """Visit `node` and those below it that match `levels`, the rest of the filter."""
        yield node.get(None) if levels in ([], [b"#"]) else None
        if levels and levels[0] in (b"+", b"#"):
            rest = levels if levels[0] == b"#" else levels[1:]
            for name in list(node):
                # Skip the node's own value, children deleted during a pause, and first levels that begin with `$`.
                if name is not None and name in node and not (node is self._root and name.startswith(b"$")):
                    yield from self._walk(node[name], rest)
        elif levels and levels[0] in node:
            yield from self._walk(node[levels[0]], levels[1:])


class Owners[K, V](dict[K, V]):
    """The subscribers of the filter `name`, each with a value such as its options."""

    __slots__ = ("name",)
    name: bytes


class FilterIndex[K, V](Trie[Owners[K, V]]):
    """A trie of filters, each with its owners, such as subscribers. A filter is deleted when it has no owner left."""

    __slots__ = ()

    def add(self, name: bytes, owner: K, value: V) -> None:
        if (owners := self.get(name)) is None:
            owners = Owners()
            owners.name = name
            self.put(name, owners)
        owners[owner] = value

    def discard(self, name: bytes, owner: K) -> None:
        if (owners := self.get(name)) is not None:
            owners.pop(owner, None)
            if not owners:
                self.delete(name)
