"""Codecs turn values and keys into bytes and back. Pass one as `value_codec=` or `key_codec=`.

| argument | type of the value | stored as |
|---|---|---|
| `str` | `str` | UTF-8 |
| `quorumlog.JSON` | anything that `json` handles | JSON |
| a dataclass or a pydantic model | that class | JSON |
| a protobuf message class | that class | protobuf |
| an object with `encode` and `decode` | your choice | your choice |

`None` (a tombstone, or no key) bypasses the codec in both directions.
"""

import dataclasses
import json
from collections.abc import Callable
from functools import partial
from typing import Any, Generic, Protocol, TypeAlias, TypeVar

from quorumlog.errors import InvalidRequest
from quorumlog.util.typed_json import reader_for, to_json

_T = TypeVar("_T")


class Codec(Protocol[_T]):
    """Converts between objects and bytes. Either method may raise any exception to reject its input."""

    def encode(self, value: _T, /) -> bytes:
        """Return the bytes to store."""

    def decode(self, data: bytes, /) -> _T:
        """Return the object that the bytes represent."""


CodecLike: TypeAlias = type[_T] | Codec[_T]
"""A codec, or a class that has a built-in one."""


class _Json:
    def encode(self, value: Any, /) -> bytes:
        return json.dumps(value, separators=(",", ":"), ensure_ascii=False, allow_nan=False, default=to_json).encode()

    def decode(self, data: bytes, /) -> Any:
        return json.loads(data)


JSON: Codec[Any] = _Json()
"""Compact UTF-8 JSON. Dates, times, UUIDs and decimals are written as strings."""


class _ClassCodec(Generic[_T]):
    def __init__(self, cls: type[_T], encode: Callable[[_T], bytes], decode: Callable[[bytes], _T]) -> None:
        self._cls = cls
        self._encode = encode
        self._decode = decode

    def encode(self, value: _T, /) -> bytes:
        if not isinstance(value, self._cls):
            raise TypeError(f"expected {self._cls.__name__}, got {type(value).__name__}")
        return self._encode(value)

    def decode(self, data: bytes, /) -> _T:
        return self._decode(data)


def codec_for(given: CodecLike[_T], option: str = "codec") -> Codec[_T]:
    """Return the codec that an argument stands for. `option` names the argument in errors.

    Raises:
        InvalidRequest: it is neither a codec nor a supported class.
    """
    codec = _codec_for(given, option)
    if codec is None:
        raise InvalidRequest(
            f"{option}={given!r} is not a codec",
            hint="use str, quorumlog.JSON, a dataclass, a pydantic model, a protobuf message class, or an object with "
            "encode() and decode()",
        )
    return codec


def _codec_for(given: Any, option: str) -> Codec[Any] | None:
    cls: Any = given
    if not isinstance(given, type):
        return given if hasattr(given, "encode") and hasattr(given, "decode") else None
    if given is str:
        return _ClassCodec(str, str.encode, bytes.decode)
    if given is bytes:
        return _ClassCodec(bytes, bytes, bytes)
    if hasattr(given, "model_validate_json"):
        dump = partial(cls.model_dump_json, by_alias=True, round_trip=True)
        return _ClassCodec(cls, lambda model: dump(model).encode(), cls.model_validate_json)
    if hasattr(given, "FromString"):
        # Deterministic, so that equal keys go to the same partition.
        return _ClassCodec(cls, lambda message: message.SerializeToString(deterministic=True), cls.FromString)
    if dataclasses.is_dataclass(given):
        try:
            read = reader_for(given)
        except (TypeError, NameError) as error:
            raise InvalidRequest(
                f"{option}={cls.__name__} cannot be read from JSON: {error}",
                hint="use a pydantic model, or an object with encode() and decode()",
            ) from error
        return _ClassCodec(cls, JSON.encode, lambda data: read(json.loads(data)))
    return None
