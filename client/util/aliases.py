"""Lets a pydantic model read the names that it writes.

A field's `serialization_alias` and `validation_alias` may differ. Other programs may rely on the written names, so
those stay, and the reader translates them. Both names are taken from pydantic's core schema.
"""

import json
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

Schema = dict[str, Any]
Path = list[str | int]

_INNER = ("schema", "json_schema", "lax_schema")
_FIELDS = ("model-fields", "typed-dict", "dataclass-args")


class _Field(NamedTuple):
    schema: Schema
    read_at: Path | None
    """Where validation looks for it; None if that is where it is written."""


def reading_written_names(schema: Schema, validate: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    """Wrap `validate`, unless every field already reads the name that it writes."""
    translator = _Translator(schema)
    if not translator.needed:
        return validate

    def decode(data: bytes) -> Any:
        try:
            translated = json.dumps(translator.translate(schema, json.loads(data))).encode()
        except (ValueError, RecursionError):
            return validate(data)  # raises pydantic's own error
        try:
            return validate(translated)
        except Exception:
            if translator.has_hooks:  # the model's own validator may expect the written names
                return validate(data)
            raise

    return decode


class _Translator:
    def __init__(self, schema: Schema) -> None:
        self.needed = self.has_hooks = False
        self._definitions: dict[str, Schema] = {}
        self._classes: dict[int, tuple[dict[str, _Field], bool]] = {}
        """By the id of its schema: a class's fields by their written names, and whether it ignores other keys."""
        self._scan(schema, {})

    def _scan(self, schema: Schema, config: Schema) -> None:
        config = schema.get("config", config)
        if "ref" in schema:
            self._definitions[schema["ref"]] = schema
        parts = [*schema.get("definitions", ()), *_choices(schema), *_items(schema)]
        parts += [schema[key] for key in (*_INNER, "values_schema") if key in schema]
        if schema["type"] in _FIELDS:
            fields = dict(_fields(schema, config))
            extra = schema.get("extra_behavior") or config.get("extra_fields_behavior") or "ignore"
            self._classes[id(schema)] = fields, extra == "ignore"
            self.needed |= any(field.read_at for field in fields.values())
            parts += [field.schema for field in fields.values()]
        self.has_hooks |= _is_class_hook(schema)
        for part in parts:
            self._scan(part, config)

    def _unwrap(self, schema: Schema) -> Schema:
        while True:
            if schema["type"] == "definition-ref":
                schema = self._definitions.get(schema["schema_ref"], {"type": "any"})
            elif (key := next((key for key in _INNER if key in schema), None)) is not None:
                schema = schema[key]
            else:
                return schema

    def translate(self, schema: Schema, value: Any) -> Any:
        if type(value) not in (dict, list):
            return value
        schema = self._unwrap(schema)
        if choices := _choices(schema):
            return self.translate(min(choices, key=lambda choice: self._misfit(choice, value)), value)
        if type(value) is list:
            if not (items := _items(schema)):
                return value
            return [self.translate(items[min(at, len(items) - 1)], item) for at, item in enumerate(value)]
        if "values_schema" in schema:
            return {key: self.translate(schema["values_schema"], item) for key, item in value.items()}
        return self._translate_fields(*self._classes[id(schema)], value) if id(schema) in self._classes else value

    def _translate_fields(self, fields: dict[str, _Field], ignores_extra: bool, value: dict[str, Any]) -> Any:
        value = {
            key: self.translate(fields[key].schema, item) if key in fields else item for key, item in value.items()
        }
        paths = {name: field.read_at for name, field in fields.items() if field.read_at}
        if any(path[0] in value and path[0] not in fields for path in paths.values()):
            return value  # another program has written it, with the names that the model reads
        result = {key: item for key, item in value.items() if ignores_extra or key not in paths}
        for name in paths.keys() & value.keys():
            result = _put(result, paths[name], value[name])
        return result

    def _misfit(self, schema: Schema, value: Any) -> int:
        """Count the parts of a JSON value that a member of a union would not have written."""
        schema = self._unwrap(schema)
        if choices := _choices(schema):
            return min(self._misfit(choice, value) for choice in choices)
        if schema["type"] == "literal":
            return value not in [getattr(one, "value", one) for one in schema["expected"]]
        if type(value) is list:
            items = _items(schema)
            return sum(self._misfit(items[0], item) for item in value[:1]) if items else len(value) + 1
        if type(value) is not dict:
            return 0
        if "values_schema" in schema:
            return sum(self._misfit(schema["values_schema"], item) for item in value.values())
        fields, _ = self._classes.get(id(schema), ({}, True))
        known = fields.keys() & value.keys()
        return len(fields.keys() ^ value.keys()) + sum(self._misfit(fields[key].schema, value[key]) for key in known)


def _is_class_hook(schema: Schema) -> bool:
    hooks = schema["type"] in ("function-before", "function-wrap")
    return bool(schema.get("custom_init")) or (hooks and schema["schema"]["type"] in (*_FIELDS, "model", "dataclass"))


def _choices(schema: Schema) -> list[Schema]:
    choices = schema.get("choices", ())
    listed = choices.values() if isinstance(choices, dict) else choices
    return [one[0] if isinstance(one, tuple) else one for one in listed if not isinstance(one, str)]


def _items(schema: Schema) -> list[Schema]:
    items = schema.get("items_schema", [])
    return items if isinstance(items, list) else [items]


def _fields(schema: Schema, config: Schema) -> Iterator[tuple[str, _Field]]:
    fields = schema["fields"]
    for name, field in fields.items() if isinstance(fields, dict) else ((one["name"], one) for one in fields):
        paths = paths_of(field.get("validation_alias")) if config.get("validate_by_alias", True) else []
        if not paths or config.get("validate_by_name") or config.get("populate_by_name"):
            paths.append([name])
        written = field.get("serialization_alias", name)
        yield written, _Field(field["schema"], None if [written] in paths else min(paths, key=len))


def paths_of(alias: Any) -> list[Path]:
    """The places that a validation alias names, given as in a field or as in a core schema."""
    alias = alias.convert_to_aliases() if hasattr(alias, "convert_to_aliases") else alias
    if alias is None:
        return []
    return [[alias]] if isinstance(alias, str) else [*alias] if isinstance(alias[0], list) else [alias]


def init_keywords(cls: type) -> dict[str, str]:
    """The fields that a pydantic dataclass takes under another name. It would ignore their own names."""
    own = vars(next(base for base in cls.__mro__ if "__init__" in vars(base)))
    if not own.get("__pydantic_config__", {}).get("validate_by_alias", True):
        return {}
    return {
        name: str(path[0])
        for name, field in own.get("__pydantic_fields__", {}).items()
        for path in paths_of(field.validation_alias)
        if len(path) == 1
    }


def _put(container: Any, path: Path, value: object) -> Any:
    """Return a copy of `container` that has `value` at `path`."""
    if not path:
        return value
    step, *rest = path
    if isinstance(step, str):
        inner = container if type(container) is dict else {}
        return {**inner, step: _put(inner.get(step), rest, value)}
    items = [*container] if type(container) is list else []
    items += [None] * ((step + 1 if step >= 0 else -step) - len(items))
    items[step] = _put(items[step], rest, value)
    return items
