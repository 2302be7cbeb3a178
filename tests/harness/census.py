"""Counts the Python objects that something keeps alive, by type and by the attribute that holds them."""

import contextlib
import gc
import logging
import sys
import types
from annotationlib import ForwardRef
from collections import Counter, deque
from dataclasses import dataclass, field

_CONTAINERS = (dict, list, tuple, set, frozenset, deque, bytearray)
_PROGRAM = (type, types.ModuleType, types.CodeType, logging.Logger, ForwardRef)
"""Through these, everything in the process can be reached."""


@dataclass
class Census:
    objects: Counter = field(default_factory=Counter)
    """Live objects, by the name of their type."""
    items: Counter = field(default_factory=Counter)
    """The summed lengths of containers, by the nearest attribute that leads to them, as `Class.attribute`.

    It names the owner of a leak, and also shows one that adds no object, such as a list of the same value.
    """
    size_bytes: int = 0
    """The objects' own sizes. That leaves out what native code holds for them."""


def take_census(roots, is_outside=lambda _: False):
    """Count all that can be reached from `roots`, a dict by name, without passing an object that `is_outside`."""
    census = Census()
    seen = {}  # keeps the objects, so that no id is used twice
    waiting = deque(roots.items())
    while waiting:
        holder, one = waiting.popleft()
        if id(one) in seen or issubclass(type(one), _PROGRAM) or is_outside(one):
            continue
        seen[id(one)] = one
        census.objects[type(one).__qualname__] += 1
        census.size_bytes += sys.getsizeof(one, 0)
        if issubclass(type(one), _CONTAINERS) and not hasattr(type(one), "_fields"):  # a named tuple cannot grow
            census.items[holder] += len(one)
        waiting.extend(_held_by(one, holder))
    return census


def module_variables(*prefixes):
    """The variables of the loaded modules whose names begin so, and of their classes: roots for `take_census`."""
    found = {}
    for module_name, module in list(sys.modules.items()):
        if not module_name.startswith(prefixes):
            continue
        for name, value in list(vars(module).items()):
            # Generated modules keep their own namespace in a variable. Its loader can lead to all of pytest.
            if name.startswith("__") or value is vars(module):
                continue
            found[f"{module_name}.{name}"] = value
            if issubclass(type(value), type) and value.__module__ == module_name:
                found |= {f"{name}.{attribute}": one for attribute, one in vars(value).items()}
    return found


def _held_by(one, holder):
    """The objects that `one` refers to, each with the name of its holder."""
    kind = type(one)
    if kind is types.FunctionType:  # without its globals
        return [(holder, held) for held in (one.__closure__, one.__defaults__)]
    if kind is types.FrameType:
        return []
    if issubclass(kind, dict):  # the collector omits keys that are strings
        return [(holder, held) for held in (*dict.keys(one), *gc.get_referents(one))]
    attributes = _attributes(one)
    named = [(f"{kind.__qualname__}.{name}", held) for name, held in attributes.items()]
    return named + [(holder, held) for held in gc.get_referents(one) if held is not attributes]


def _attributes(one):
    kind = type(one)
    with contextlib.suppress(AttributeError):
        return object.__getattribute__(one, "__dict__")
    if not hasattr(kind, "__slots__"):
        return {}
    slots = (name for base in kind.__mro__ for name, member in vars(base).items() if _is_slot(member))
    return {name: getattr(one, name, None) for name in slots}


def _is_slot(member):
    return isinstance(member, types.MemberDescriptorType)
