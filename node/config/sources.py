"""Loads node settings from a TOML file and from `QUORUMLOG_*` variables, which take precedence."""

from __future__ import annotations

import difflib
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import MISSING
from pathlib import Path
from typing import Final

from quorumlog.node.config.settings import FIELDS, ConfigError, NodeConfig

PREFIX: Final = "QUORUMLOG_"
_KINDS: Final = {
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
    "str": "a quoted string",
    "Path": "a path in quotes",
    "tuple[str, ...]": "a list of quoted strings",
}
"""By the types of `NodeConfig`."""


def variable_of(name: str) -> str:
    """The name of a setting in the environment."""
    return PREFIX + name.upper()


def load_config(path: Path | None, environment: Mapping[str, str]) -> NodeConfig:
    """Read the settings. Raises ConfigError, which begins with where they came from.

    Args:
        path: a TOML file with the settings at its top level, whose paths may be relative to its folder.
        environment: its variables go before the file; their paths may be relative to the working directory.
    """
    table = {} if path is None else _read(path)
    variables = settings_in(environment) if table.get("environment") is not False else {}
    try:
        folder = Path() if path is None else path.parent
        values = {name: _convert(name, value, folder) for name, value in table.items()}
        values |= {name: _convert(name, _parse(name, text), Path()) for name, text in variables.items()}
        for name, one in FIELDS.items():
            if one.default is MISSING and name not in values:
                raise ConfigError(
                    f"setting {name!r} is missing: add it to the --config file, or set {variable_of(name)}"
                )
        return NodeConfig(**values)  # type: ignore[arg-type]  # checked field by field above
    except ConfigError as error:
        blamed = [variable_of(name) for name in variables if name in str(error)]
        sources = " and ".join(blamed if path is None else [str(path), *blamed])
        raise ConfigError(f"{sources or 'no --config'}: {error}") from error


def settings_in(environment: Mapping[str, str]) -> dict[str, str]:
    """The texts of the variables that are settings, by the names of those. An empty one is not set."""
    return {name: text for name in FIELDS if name != "environment" and (text := environment.get(variable_of(name)))}


def misspelt_in(environment: Mapping[str, str]) -> Iterator[str]:
    """Warnings of variables that are nearly settings. Others are no mistake: clients have some, and Kubernetes makes
    them for a service of this name."""
    for variable in sorted(environment):
        name = variable.removeprefix(PREFIX).lower()
        if variable.startswith(PREFIX) and name not in FIELDS:
            for near in difflib.get_close_matches(name, FIELDS, n=1, cutoff=0.8):
                yield f"{variable} is not a setting and is ignored: did you mean {variable_of(near)}?"


def unknown_setting(name: str) -> ConfigError:
    """The error for a name that is none of `FIELDS`."""
    near = difflib.get_close_matches(name, FIELDS, n=1)
    hint = f"did you mean {near[0]}?" if near else f"settings are {', '.join(FIELDS)}"
    return ConfigError(f"unknown setting {name!r}: {hint}")


def _read(path: Path) -> dict[str, object]:
    try:
        return tomllib.loads(path.read_text(encoding="utf-8-sig"))  # editors of Windows begin a file with a mark
    except OSError as error:
        raise ConfigError(
            f"cannot read {path}: {error.strerror}; give the path of a node.toml with --config"
        ) from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is not TOML: it is not UTF-8 text ({error.reason} at byte {error.start})") from error
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is not TOML: {error}") from error


def _kind_of(name: str) -> str:
    if name not in FIELDS:
        raise unknown_setting(name)
    return str(FIELDS[name].type).removesuffix(" | None")


def _parse(name: str, text: str) -> object:
    """A variable as the file would have it; as it is where it cannot be read, for `_convert` to refuse."""
    try:
        match _kind_of(name):
            case "int":
                return int(text)
            case "float":
                return float(text)
            case "bool":
                return {"true": True, "false": False}.get(text.lower(), text)
            case "tuple[str, ...]":
                return text.replace(",", " ").split()
            case _:
                return text
    except ValueError:
        return text


def _convert(name: str, value: object, folder: Path) -> object:
    match kind := _kind_of(name), value:
        case ("bool", bool()) | ("str", str()):
            return value
        case "int", int() if not isinstance(value, bool):
            return value
        case "float", int() | float() if not isinstance(value, bool):
            return float(str(value))  # by its digits: a whole number too large for a float is infinite then
        case "Path", str(text) if text and "\0" not in text:
            # Certificates are exchanged by turning a link; the data folder of a node that runs must not be.
            return (folder / text).absolute() if name == "tls" else (folder / text).resolve()
        case "tuple[str, ...]", list(texts) if all(isinstance(text, str) for text in texts):
            return tuple(texts)
        case _:
            raise ConfigError(f"{name} = {value!r} must be {_KINDS[kind]}")
