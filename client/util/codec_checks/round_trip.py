"""Warns the sender of a value that its codec will not read back as it was sent.

Decoding every value would cost more than sending it. So types are compared with their annotations, and only the parts
that this leaves in doubt are decoded. Warnings name classes and fields, never data.
"""

import dataclasses
import json
import logging
import typing
from collections import abc
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, time, timezone
from enum import Enum
from functools import partial
from math import inf, isfinite
from types import NoneType
from typing import Any

from quorumlog.util.typed_json import (
    COLLECTIONS,
    FROM_TEXT,
    Reader,
    dumps,
    field_types,
    is_typed_dict,
    key_types,
    members_of,
    reader_for,
    split,
)

_SCALARS: frozenset[type] = frozenset({str, int, float, bool, NoneType})
_FIRST_BYTES = 64 << 10
_OVERHEAD_BYTES = 256
_SHARE_OF_BYTES = 128
_TYPES_MAX = 1000

_log = logging.getLogger("quorumlog")
_warned: set[tuple[object, str]] = set()
CONFUSED: set[tuple[type, type]] = set()
"""Pairs of classes with the same fields, which the warning about their union has already named."""

_Check = Callable[[Any], None]


def name_of(annotation: object) -> str:
    """A class or annotation as messages show it."""
    return annotation.__name__ if isinstance(annotation, type) else str(annotation)


def _reads_back(owner: object, path: str, sent: object, read: Reader, stored: object) -> bool:
    try:
        causes = list(_differences(owner, path, sent, read(stored)))
    except Exception as error:  # noqa: BLE001 - a class's own validation may raise anything
        causes = [(owner, f"{path}: a value of type {name_of(type(sent))} cannot be decoded ({_summary(error)})")]
    for cause in causes:
        if cause not in _warned:
            _warned.add(cause)  # first, because a logging handler may send with this codec
            _log.warning(
                "a value will not read back as it was sent: %s%s; use a codec that declares the exact types, and "
                "tell alike classes of a union apart with a Literal field",
                name_of(cause[0]),
                cause[1],
            )
    return not causes


def _summary(error: Any) -> str:
    if type(error).__module__.startswith("pydantic_core") and hasattr(error, "errors"):
        first = error.errors()[0]
        return ": ".join([*(name for name in first["loc"][:1] if isinstance(name, str)), first["type"]])
    return type(error).__name__


def _differences(owner: object, path: str, sent: Any, got: Any) -> Iterator[tuple[object, str]]:
    """Yield a class and a cause for each. The value's own `==` may ignore fields, or compare identities."""
    kind = type(sent)
    if isinstance(sent, abc.Mapping) and isinstance(got, abc.Mapping) and len(sent) == len(got):
        for (key, item), (got_key, got_item) in zip(sent.items(), got.items(), strict=True):
            yield from _differences(owner, f"{path} (a key)", key, got_key)
            yield from _differences(owner, path, item, got_item)
    elif (kind, type(got)) in CONFUSED:
        return
    elif kind is not type(got):
        if not (type(got) in (str, int, float) and not isinstance(sent, Enum | bool) and sent == got):
            yield owner, f"{path}: {name_of(kind)} becomes {name_of(type(got))}"
    elif dataclasses.is_dataclass(kind):
        for field in dataclasses.fields(kind):
            yield from _differences(kind, f".{field.name}", getattr(sent, field.name), getattr(got, field.name))
    elif hasattr(kind, "model_fields"):
        for name in kind.model_fields:
            yield from _differences(kind, f".{name}", vars(sent).get(name), vars(got).get(name))
        yield from _differences(kind, " (extra fields)", sent.model_extra, got.model_extra)
    elif isinstance(sent, list | tuple) and len(sent) == len(got):
        for item, got_item in zip(sent, got, strict=True):
            yield from _differences(owner, path, item, got_item)
    elif sent != got and (sent == sent or got == got):
        yield owner, f"{path}: a value of type {name_of(kind)} changes"


class SampleCheck:
    """Decodes whole values, for classes whose own code may change them: all at first, then a share of the bytes."""

    def __init__(self, owner: object, decode: Reader) -> None:
        self._owner = owner
        self._decode = decode
        self._credit_bytes = _FIRST_BYTES

    def __call__(self, value: object, data: bytes, *, new: bool) -> None:
        """Check a value against its encoded form, if it is its turn or the first of its kind."""
        cost_bytes = len(data) + _OVERHEAD_BYTES
        self._credit_bytes += cost_bytes // _SHARE_OF_BYTES
        if self._credit_bytes > 0:
            self._credit_bytes -= cost_bytes
        elif not new:
            return
        _reads_back(self._owner, "", value, self._decode, data)


class SeenTypes:
    """The types that one place in a codec's values has held, and those of the places inside it."""

    def __init__(self, classes: "dict[type, list[tuple[str, SeenTypes]]] | None" = None) -> None:
        self._outermost = classes is None
        self._classes = {} if classes is None else classes
        self._leaves: set[object] = set()
        self._containers: dict[type, Callable[[Any], bool]] = {}

    def add(self, value: Any) -> bool:
        """Return whether any part of the value has a type that is new in its place."""
        if (add_parts := self._containers.get(kind := type(value))) is not None:
            return add_parts(value)
        if kind in self._leaves or len(self._leaves) + len(self._containers) >= _TYPES_MAX:
            return False
        if isinstance(value, dict):
            add_parts = partial(self._add_items, SeenTypes(self._classes), SeenTypes(self._classes))
        elif isinstance(value, list | tuple | set | frozenset):
            add_parts = SeenTypes(self._classes)._add_each
        elif fields := self._fields_of(kind):
            add_parts = partial(self._add_fields, fields)
        else:
            self._leaves.add(kind)
            return True
        self._containers[kind] = add_parts
        add_parts(value)
        return True

    def _fields_of(self, cls: Any) -> "list[tuple[str, SeenTypes]]":
        if cls not in self._classes:
            if dataclasses.is_dataclass(cls):
                types = {field.name: field.type for field in dataclasses.fields(cls)}
            else:
                types = {name: field.annotation for name, field in getattr(cls, "model_fields", {}).items()}
            # Walking the scalars of every inner model would cost more than the dump, and pydantic has validated them.
            names = [name for name, one in types.items() if self._outermost or not _is_one_scalar(one)]
            self._classes[cls] = [(name, SeenTypes(self._classes)) for name in names]
        return self._classes[cls]

    def _add_each(self, values: Iterable[object]) -> bool:
        return not self._leaves.issuperset(map(type, values)) and sum(map(self.add, values)) > 0

    @staticmethod
    def _add_items(keys: "SeenTypes", items: "SeenTypes", value: dict[object, object]) -> bool:
        return keys._add_each(value) | items._add_each(value.values())

    @staticmethod
    def _add_fields(fields: "list[tuple[str, SeenTypes]]", value: object) -> bool:
        new = False
        stored = getattr(value, "__dict__", None)  # reading a deprecated field would warn
        for name, seen in fields:
            item: Any = stored.get(name) if stored else getattr(value, name, None)
            if (kind := type(item)) not in seen._leaves:
                new |= seen.add(item)
            elif kind is float and not isfinite(item) and inf not in seen._leaves:  # pydantic writes null
                seen._leaves.add(inf)
                new = True
        return new


def _is_one_scalar(annotation: Any) -> bool:
    first, *others = [split(one)[0] for one in members_of(annotation) if one is not NoneType] or [NoneType]
    return not others and first in (*_SCALARS, *FROM_TEXT, typing.Literal)


class _Slot:
    """A place in a value: a field, or the items or keys of a collection."""

    def __init__(self, owner: object, path: str, read: Reader) -> None:
        self.owner = owner
        self.path = path
        self._read = read
        self.settled: set[type] = set()
        """Types that always read back here, or that the sender was warned of."""
        self.checks: dict[type, _Check] = {}
        """Types that read back if their contents do."""

    def check(self, value: object) -> None:
        if type(value) not in self.settled:
            self.checks.get(type(value), self.decode)(value)

    def check_each(self, values: Iterable[object]) -> None:
        settled = self.settled
        for value in values:
            if type(value) not in settled:
                self.checks.get(type(value), self.decode)(value)

    def decode(self, value: object) -> None:
        kind = type(value)
        if kind is not dict and isinstance(value, dict) and dict in self.checks:
            self.checks[dict](value)
            return
        stored = value if kind in _SCALARS else json.loads(dumps(value))
        if not _reads_back(self.owner, self.path, value, self._read, stored):
            self.settled.add(kind)


class TypeCheck:
    """Checks every value that `typed_json` writes for an annotation."""

    def __init__(self, annotation: Any, owner: object) -> None:
        self._classes: dict[type, _Check] = {}
        self._readers: dict[object, Reader] = {}
        self.check = self._slot(annotation, owner, "").check

    @property
    def runs_own_code(self) -> bool:
        """Whether reading does more than assign the fields, so that types alone do not tell the result."""
        return not all(map(_only_assigns, filter(dataclasses.is_dataclass, self._classes)))

    def _slot(self, annotation: Any, owner: object, path: str) -> _Slot:
        slot = _Slot(owner, path, reader_for(annotation, self._readers))
        members = members_of(annotation)
        for position, member in enumerate(members):
            # The order in which a union's reader tries them.
            rivals = [*members[:position]]
            if not dataclasses.is_dataclass(member):
                rivals += filter(dataclasses.is_dataclass, members)
            if not any(may_read(rival, member) for rival in rivals):
                self._allow(slot, member)
        # Of `list[A] | list[B]`, the type of a value does not tell which it is.
        for kinds in ((list, tuple, set, frozenset), (dict,)):
            if sum(kinds[0] in _json_types(one) and not dataclasses.is_dataclass(one) for one in members) > 1:
                slot.checks = {kind: check for kind, check in slot.checks.items() if kind not in kinds}
        return slot

    def _allow(self, slot: _Slot, annotation: Any) -> None:
        origin, arguments = split(annotation)
        if origin in (Any, object):
            slot.settled |= _SCALARS
            slot.checks |= {list: slot.check_each, dict: _dict_check(str, slot)}
        elif origin in (datetime, time):
            slot.checks[origin] = lambda one: None if _offset_suffices(one) else slot.decode(one)
        elif origin in _SCALARS or origin in FROM_TEXT:
            slot.settled |= {float, int} if origin is float else {origin}
        elif origin is typing.Literal:
            choices = {(type(one), one) for one in arguments}
            for kind, _ in choices:
                slot.checks[kind] = lambda one: None if (type(one), one) in choices else slot.decode(one)
        elif issubclass(origin, Enum):
            if all(type(member.value) in _SCALARS for member in origin):
                slot.settled.add(origin)
        elif isinstance(origin, type) and dataclasses.is_dataclass(origin):
            slot.checks[origin] = self._classes.get(origin) or self._dataclass_check(origin)
        elif is_typed_dict(origin):
            slot.checks[dict] = self._classes.get(origin) or self._typed_dict_check(origin)
        else:
            inner = [self._slot(one, slot.owner, slot.path) for one in arguments or (Any, Any) if one is not ...]
            if origin is tuple and arguments and ... not in arguments:
                slot.checks[tuple] = _tuple_check(slot, inner)
            elif origin in COLLECTIONS:
                slot.checks[COLLECTIONS[origin]] = inner[0].check_each
            else:
                slot.checks[dict] = _dict_check(int if arguments[:1] == (int,) else str, inner[1])

    def _dataclass_check(self, cls: type) -> _Check:
        def check(value: object) -> None:
            for name, slot in slots:
                if type(item := getattr(value, name)) not in slot.settled:
                    slot.check(item)

        self._classes[cls] = check  # before its fields, which may refer to it
        slots = [(name, self._slot(annotation, cls, f".{name}")) for name, annotation in field_types(cls).items()]
        return check

    def _typed_dict_check(self, cls: type) -> _Check:
        def check(value: dict[str, object]) -> None:
            if not required <= value.keys():
                whole.check(value)
            for name, item in value.items():
                if name in slots:
                    slots[name].check(item)
                else:
                    unknown.check({name: item})

        self._classes[cls] = check  # before its keys, which may refer to it
        annotations, required = key_types(cls)
        whole, unknown = _Slot(cls, "", reader_for(cls, self._readers)), self._slot(Any, cls, " (an unknown key)")
        slots = {name: self._slot(annotation, cls, f".{name}") for name, annotation in annotations.items()}
        return check


def _offset_suffices(value: datetime | time) -> bool:
    """Only the offset of a zone is stored. In a repeated or skipped hour, the result is not equal."""
    if type(value.tzinfo) in (NoneType, timezone):
        return True
    return value.utcoffset() == value.replace(fold=1 - value.fold).utcoffset()


def _tuple_check(slot: _Slot, items: list[_Slot]) -> _Check:
    def check(value: tuple[object, ...]) -> None:
        if len(value) != len(items):
            slot.decode(value)
        for item_slot, item in zip(items, value, strict=False):
            item_slot.check(item)

    return check


def _dict_check(key_type: type, items: _Slot) -> _Check:
    keys = _Slot(items.owner, f"{items.path} (a key)", lambda key: key_type(key if type(key) is str else dumps(key)))
    settled = items.settled

    def check(value: dict[object, object]) -> None:
        for key, item in value.items():
            if type(key) is not key_type:
                keys.check(key)
            if type(item) not in settled:
                items.checks.get(type(item), items.decode)(item)

    return check


def _only_assigns(cls: Any) -> bool:
    code = getattr(cls.__init__, "__code__", None)
    if code is None or code.co_qualname.partition(".")[0] != "__create_fn__":  # not the one that `dataclass` writes
        return False
    fields = dataclasses.fields(cls)
    return (
        code.co_argcount + code.co_kwonlyargcount == 1 + sum(field.init for field in fields)
        and not hasattr(cls, "__post_init__")
        and (cls.__dataclass_params__.frozen or cls.__setattr__ is object.__setattr__)
        and not any(isinstance(getattr(cls, field.name, None), property) for field in fields)
    )


def may_read(reader: Any, writer: Any, *, fields: bool = True) -> bool:
    """Whether one member of a union might claim what another has written."""
    if fields and all(map(dataclasses.is_dataclass, (reader, writer))):
        ours, theirs = field_types(reader), field_types(writer)
        return ours.keys() == theirs.keys() and all(may_read(ours[name], theirs[name], fields=False) for name in ours)
    (origin, choices), (other_origin, other_choices) = split(reader), split(writer)
    if origin is other_origin is typing.Literal:
        return any(one in json.loads(dumps(choices)) for one in json.loads(dumps(other_choices)))
    return (origin, other_origin) != (int, float) and bool(_json_types(reader) & _json_types(writer))


def _json_types(annotation: Any) -> set[type]:
    """The types of JSON value that its reader may accept."""
    if len(members := members_of(annotation)) > 1:
        return set().union(*map(_json_types, members))
    origin, arguments = split(annotation)
    if origin in (Any, object):
        return {*_SCALARS, list, dict}
    if origin is typing.Literal or issubclass(origin, Enum):
        values = [one.value if isinstance(one, Enum) else one for one in arguments or origin]
        if arguments or origin._missing_.__func__ is vars(Enum)["_missing_"].__func__:
            if all(type(one) is str for one in values):
                return {str}
            if all(type(one) in (int, bool) for one in values):
                return {int, bool, float}  # 1 == True == 1.0
        return _json_types(Any)
    if origin in _SCALARS:
        return {float, int} if origin is float else {origin}
    return {str if origin in FROM_TEXT else list if origin in COLLECTIONS else dict}
