"""The bindings of one exchange, indexed for routing messages according to the exchange's type."""

from collections.abc import Hashable, Iterable, Iterator
from decimal import Decimal
from hashlib import blake2b
from math import log
from typing import NamedTuple

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import Table, decode_table, to_bytes


class Binding(NamedTuple):
    """An `AmqpBinding` that can be hashed."""

    vhost: str
    source: str
    destination: str
    to_exchange: bool
    routing_key: bytes
    arguments: bytes

    @classmethod
    def of(cls, stored: pb.AmqpBinding) -> Binding:
        """Convert the stored form."""
        return cls(*(getattr(stored, name) for name in cls._fields))


class _Node:
    __slots__ = ("bindings", "children")

    def __init__(self) -> None:
        self.children: dict[bytes, _Node] = {}
        self.bindings: dict[Binding, None] = {}


class _HeaderRule(NamedTuple):
    """What a binding to a headers exchange asks of a message."""

    wanted: Table
    """The headers that count. One without a value only has to be present."""
    needs_all: bool
    filed_under: list[tuple[str, Hashable]]
    """The header names and `_index_value`s of which a matching message has at least one."""

    def matches(self, headers: Table) -> bool:
        for name, value in self.wanted.items():
            found = name in headers and (value is None or _same(value, headers[name]))
            if found != self.needs_all:
                return found
        return self.needs_all


class _HeaderIndex:
    """The bindings of a headers exchange, filed so that a message is tested only against those that may match it."""

    def __init__(self) -> None:
        self._rules: dict[Binding, _HeaderRule] = {}
        self._by_header: dict[str, dict[Hashable, dict[Binding, _HeaderRule]]] = {}
        """By header name, and then by `_index_value`."""
        self._unconditional: dict[Binding, None] = {}
        """The bindings that match every message."""

    def add(self, binding: Binding, arguments: Table) -> None:
        mode = str(arguments.get("x-match", "all"))
        needs_all = mode.startswith("all")
        wanted = {
            name: value
            for name, value in arguments.items()
            if name != "x-match" and (mode.endswith("-x") or not name.startswith("x-"))
        }
        places = [(name, _index_value(value)) for name, value in wanted.items()]
        if needs_all and places:
            places = [min(places, key=self._count_at)]  # any one will do, and the rarest causes the fewest tests
        elif needs_all:
            self._unconditional[binding] = None
        rule = _HeaderRule(wanted, needs_all, places)
        self._rules[binding] = rule
        for name, value in places:
            self._by_header.setdefault(name, {}).setdefault(value, {})[binding] = rule

    def _count_at(self, place: tuple[str, Hashable]) -> int:
        name, value = place
        return len(self._by_header.get(name, {}).get(value, ()))

    def remove(self, binding: Binding) -> None:
        self._unconditional.pop(binding, None)
        for name, value in self._rules.pop(binding).filed_under:
            by_value = self._by_header[name]
            del by_value[value][binding]
            if not by_value[value]:
                del by_value[value]
            if not by_value:
                del self._by_header[name]

    def match(self, headers: Table) -> list[Binding]:
        candidates: dict[Binding, _HeaderRule] = {}
        for name, value in headers.items():
            if (by_value := self._by_header.get(name)) is not None:
                candidates.update(by_value.get(_index_value(value), ()))
                candidates.update(by_value.get(None, ()))
        return [*self._unconditional, *(binding for binding, rule in candidates.items() if rule.matches(headers))]


class BindingIndex:
    """A trie of binding keys. Only a topic exchange splits its keys into words."""

    def __init__(self, kind: str) -> None:
        self.all: dict[Binding, None] = {}
        self.kind = kind
        self._root = _Node()
        self._headers = _HeaderIndex() if kind == "headers" else None

    def _words(self, key: bytes) -> list[bytes]:
        if self.kind != "topic":
            return [key]
        return key.split(b".") if key else []

    def add(self, binding: Binding) -> None:
        if binding in self.all:
            return
        self.all[binding] = None
        if self._headers is not None:
            self._headers.add(binding, decode_table(binding.arguments))
        node = self._root
        for word in self._words(binding.routing_key):
            node = node.children.setdefault(word, _Node())
        node.bindings[binding] = None

    def remove(self, binding: Binding) -> None:
        """Remove `binding`, which must be in the index."""
        del self.all[binding]
        if self._headers is not None:
            self._headers.remove(binding)
        words, path = self._words(binding.routing_key), [self._root]
        for word in words:
            path.append(path[-1].children[word])
        del path[-1].bindings[binding]
        while words and not (path[-1].bindings or path[-1].children):
            path.pop()
            del path[-1].children[words.pop()]

    def match(self, keys: Iterable[bytes], headers: Table) -> Iterable[Binding]:
        """Return the bindings that match a message with these routing keys and headers."""
        if self.kind == "fanout":
            return self.all
        if self._headers is not None:
            return self._headers.match(headers)
        if self.kind == "topic":
            return self._match_patterns(keys)
        children = self._root.children
        return [binding for key in keys if key in children for binding in children[key].bindings]

    def _match_patterns(self, keys: Iterable[bytes]) -> Iterator[Binding]:
        """Yield the topic bindings that match any of `keys`. Each trie node is visited at most once, so no pattern can
        cause backtracking.

        The path to a trie node is a pattern prefix. The bit mask `reached` marks the positions in the routing keys at
        which a match of that prefix can end. For example, the key "a.b" has four bits: before "a", before "b", at the
        end, and a guard. A pattern matches if it reaches an end bit. All keys share one integer, and the guard bit
        keeps the subtraction for "#" from borrowing from the next key.
        """
        before: dict[bytes, int] = {}
        starts = ends = 0
        bit = 1
        for key in keys:
            starts |= bit
            for word in self._words(key):
                before[word] = before.get(word, 0) | bit
                bit <<= 1
            ends |= bit
            bit <<= 2
        guards = ends << 1
        before[b"*"] = ends - starts
        before.pop(b"#", None)
        stack = [(self._root, starts)]
        while stack:
            node, reached = stack.pop()
            if reached & ends:
                yield from node.bindings
            children = node.children
            if b"#" in children:  # "#" matches any number of words: set all bits from each key's first reached position
                stack.append((children[b"#"], ((guards - reached) | reached) & ~guards))
            for word in children if len(children) < len(before) else before:
                if word in children and (matched := reached & before.get(word, 0)):
                    stack.append((children[word], matched << 1))  # noqa: PERF401 # a generator costs more here


def choose_by_hash(bindings: Iterable[Binding], value: bytes) -> list[Binding]:
    """Choose one binding for `value`, by weighted rendezvous hashing.

    Adding a destination only moves values to that destination. Removing one only moves the values that it had.

    A binding's routing key is its weight; of several bindings to one destination, the highest weight counts. The result
    must not depend on the bindings' order, which changes when a snapshot is loaded.
    """
    key = blake2b(value, digest_size=16).digest()

    def score(binding: Binding) -> tuple[float, Binding]:
        digest = blake2b(key + binding.to_exchange.to_bytes() + binding.destination.encode(), digest_size=6).digest()
        return int(binding.routing_key) / -log((int.from_bytes(digest) + 0.5) / 2**48), binding

    best = max(bindings, key=score, default=None)
    return [] if best is None else [best]


def _index_value(value: object) -> Hashable:
    """Values that are `_same` give equal results. None stands for any value, so tables and arrays are filed by name."""
    if isinstance(value, str):
        return to_bytes(value)
    return value if isinstance(value, bytes | int | float | Decimal) else None


def _same(left: object, right: object) -> bool:
    left, right = (to_bytes(one) if isinstance(one, str) else one for one in (left, right))
    return left == right and all(isinstance(left, kind) == isinstance(right, kind) for kind in (bool, Decimal))
