"""Counts the items of a message before it is parsed, since protobuf has no such limit. Two bytes on the wire can take a
hundred in memory, and a kilobyte in the response.
"""

from functools import cache
from typing import Any, Final

_VARINT: Final = 0
_DELIMITED: Final = 2
_FIXED_BYTES: Final = {1: 8, 5: 4}
_FIELDS_PER_ITEM: Final = 8
"""Singular fields cost less than list items, but a message may repeat them any number of times."""


def count_items(descriptor: Any, data: bytes, count_max: int) -> int:
    """Return how many entries all lists in a message have; counting stops soon beyond `count_max`. Eight other fields,
    or eight bytes of packed numbers, count as one where that comes to more. The type must not contain itself.

    Raises ValueError for some bytes that are no message; parsing finds the others.
    """
    items = fields = 0
    fields_max = (count_max + 1) * _FIELDS_PER_ITEM
    messages = [(descriptor, 0, len(data))]
    while messages:
        descriptor, at, end = messages.pop()
        if end > len(data):
            raise ValueError("a field is truncated")
        lists, packed, inner = _shape(descriptor)
        while at < end and items <= count_max and fields < fields_max:
            tag, at = (data[at], at + 1) if data[at] < 0x80 else _varint(data, at)
            number, kind = tag >> 3, tag & 7
            fields += 1
            items += number in lists
            if kind == _DELIMITED:
                size_bytes, at = (data[at], at + 1) if at < end and data[at] < 0x80 else _varint(data, at)
                if number in inner:
                    messages.append((inner[number], at, at + size_bytes))
                elif number in packed:
                    fields += size_bytes
                at += size_bytes
            elif kind == _VARINT:
                at = at + 1 if at < end and data[at] < 0x80 else _varint(data, at)[1]
            elif kind in _FIXED_BYTES:
                at += _FIXED_BYTES[kind]
            else:
                raise ValueError(f"a field has wire type {kind}")
        if at > end:
            raise ValueError("a field is truncated")
    return max(items, fields // _FIELDS_PER_ITEM)


@cache
def _shape(descriptor: Any) -> tuple[set[int], set[int], dict[int, Any]]:
    """By field number: the repeated fields, the numeric ones among them, and the messages that hold lists or
    messages.
    """
    fields = descriptor.fields
    return (
        {one.number for one in fields if one.is_repeated},
        {
            one.number
            for one in fields
            if one.is_repeated and one.cpp_type not in (one.CPPTYPE_STRING, one.CPPTYPE_MESSAGE)
        },
        {
            one.number: one.message_type
            for one in fields
            if one.message_type and any(inner.is_repeated or inner.message_type for inner in one.message_type.fields)
        },
    )


def _varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    for byte in data[at : at + 10]:
        at += 1
        if byte < 0x80:
            return value | byte << shift, at
        value |= (byte & 0x7F) << shift
        shift += 7
    raise ValueError("a varint is not terminated")
