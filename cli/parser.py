"""The argument parser that all commands use."""

import argparse
import os
import sys
from typing import Any, NoReturn, override

from quorumlog.cli.errors import USAGE, UsageError, describe
from quorumlog.cli.examples import examples_section
from quorumlog.cli.output import note_ignored


class Parser(argparse.ArgumentParser):
    """A parser that formats errors like the rest of the program, and requires UTF-8 in arguments without a `type`."""

    def __init__(self, *given: Any, **settings: Any) -> None:
        settings["allow_abbrev"] = False  # a new flag would make them ambiguous
        super().__init__(*given, **settings)
        self.register("type", None, utf8)
        self._given: dict[argparse.Action, list[str]] = {}

    @override
    def add_subparsers(self, **settings: Any) -> Any:
        """Add subcommands. Their own parsers validate the arguments that follow them."""
        commands = super().add_subparsers(**settings)
        commands.type = str
        return commands

    @override
    def parse_known_args(self, *given: Any, **settings: Any) -> Any:
        """Parse, and reject unknown arguments here. Otherwise the top-level parser would, with the wrong help."""
        if self.get_default("command_line") is not None and "--" in (words := given[0]):
            # Another program's arguments: argparse would drop a second `--` among them.
            parsed, left = self.parse_known_args(words[: words.index("--")], *given[1:], **settings)
            parsed.command_line = words[words.index("--") + 1 :]
            return parsed, left
        self._given.clear()
        parsed, left = super().parse_known_args(*given, **settings)
        many = [action for action in self._actions if not action.option_strings and action.nargs in ("*", "+")]
        only_positionals = not any(word.startswith("-") and word != "-" for word in left)
        if left and many and only_positionals:
            # argparse ends a list of positionals at the first option, as in `produce orders -K : FILE`.
            try:
                more = [self._get_value(many[-1], word) for word in left]
            except argparse.ArgumentError as error:
                self.error(str(error))
            setattr(parsed, many[-1].dest, [*getattr(parsed, many[-1].dest), *more])
            return parsed, []
        if any(word.partition("=")[0] == "--password" for word in left):
            self.error("a password cannot be an argument: give it in a file, in a variable or at the prompt")
        if secret := {word.partition("=")[0] for word in left} & {"--token", "--oidc-client-secret"}:
            self.error(f"a secret cannot be an argument: use {min(secret)}-file")
        if left:
            self.error(f"unrecognized arguments: {' '.join(left)}")
        return parsed, left

    @override
    def _get_values(self, action: argparse.Action, arg_strings: list[str]) -> Any:
        replaces = action.option_strings and not isinstance(action, argparse._AppendAction)
        if replaces and self._given.setdefault(action, arg_strings) != arg_strings:
            note_ignored(f"the earlier {action.option_strings[-1]}", "because the option takes one value")
        return super()._get_values(action, arg_strings)

    @override
    def format_help(self) -> str:
        """Return the help, followed by the command's examples."""
        return super().format_help() + examples_section(self.prog)

    @override
    def error(self, message: str) -> NoReturn:
        """Print the error and end with exit code 2."""
        sys.stderr.write(describe(UsageError(message, f"see {self.prog} --help")))
        raise SystemExit(USAGE)


def utf8(given: str) -> str:
    """Check that an argument is valid UTF-8, because it becomes part of a request or record.

    Python represents invalid bytes in arguments as lone surrogates.
    """
    try:
        given.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError(f"{os.fsencode(given)!r} is not UTF-8: write it in UTF-8") from None
    return given
