"""How commands get passwords: from a file, a variable or a prompt, but never from an argument, which `ps` shows."""

import argparse
import getpass
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from quorumlog.aio.credentials import (
    COMMAND_LINE,
    FILE_VARIABLE,
    INSECURE_VARIABLE,
    PASSWORD_VARIABLE,
    USER_VARIABLE,
    Credentials,
    password_from_environment,
    password_from_file,
)
from quorumlog.cli.errors import UsageError
from quorumlog.proto.text import printable


def add_login(parser: argparse.ArgumentParser) -> None:
    """Add `--user`, `--password-file` and `--insecure`."""
    parser.add_argument("--user", dest="login_user", metavar="NAME", help=f"log in (default: ${USER_VARIABLE})")
    parser.add_argument(
        "--password-file",
        dest="login_file",
        metavar="FILE",
        help=f"its password (default: ${PASSWORD_VARIABLE}, ${FILE_VARIABLE}, else a prompt)",
    )
    parser.add_argument(
        "--insecure",
        dest="login_insecure",
        action="store_true",
        help=f"send it to other machines even without TLS (default: ${INSECURE_VARIABLE})",
    )


@contextmanager
def logged_in(arguments: argparse.Namespace) -> Iterator[None]:
    """Clients that are opened in this block use the command's login."""
    token = COMMAND_LINE.set(_credentials(arguments))
    try:
        yield
    finally:
        COMMAND_LINE.reset(token)


def _credentials(arguments: argparse.Namespace) -> Credentials | None:
    if not (user := arguments.login_user or os.environ.get(USER_VARIABLE)):
        if arguments.login_file:
            raise UsageError("--password-file is for logging in, and needs --user", f"add it, or set {USER_VARIABLE}")
        return None
    password = password_from_file(arguments.login_file) if arguments.login_file else password_from_environment()
    if password is None and sys.stderr.isatty():
        password = _ask(f"Password of {printable(user)}: ")
    return Credentials(user, password, arguments.login_insecure)


def new_password(user: str, path: str | None) -> str:
    """Read a password to set: from a file, from standard input for "-", or twice from the terminal."""
    if path is not None:
        return password_from_file("/dev/stdin" if path == "-" else path)
    if not sys.stdin.isatty():
        raise UsageError("there is no terminal to ask for the new password", "pass --new-password-file FILE, or -")
    password = _ask(f"New password of {printable(user)}: ")
    confirm_password(password)
    return password


def confirm_password(password: str) -> None:
    """Have a typed password typed again."""
    if _ask("Repeat it: ") != password:
        raise UsageError("the two passwords differ", "try again")


def _ask(prompt: str) -> str:
    try:
        return getpass.getpass(prompt)
    except (EOFError, UnicodeError):
        raise UsageError("no password could be read", "type it in UTF-8, or give it in a file") from None
