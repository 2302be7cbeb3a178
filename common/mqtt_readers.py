"""How a persistent MQTT session is named where it holds records back, and the command that ends it."""

import shlex
from urllib.parse import quote, unquote

from quorumlog.proto.quotas import ANONYMOUS

UNEXAMINED = "(sessions not examined yet)"
"""Stands for all sessions, until the leader of `mqtt` has looked at their newest messages."""


def reader_name(user: str, client_id: str) -> str:
    """`USER/CLIENT`. Two users may have the same client id. A slash in the user's name is escaped."""
    return f"{quote(user or ANONYMOUS, safe=':@')}/{client_id}"


def session_named(name: str) -> tuple[str, str] | None:
    """The user and client id that `reader_name` was given; None for `UNEXAMINED`."""
    user, _, client_id = name.partition("/")
    return None if name == UNEXAMINED else (unquote(user), client_id)


def end_command(name: str) -> str:
    """The command that ends the session with this `reader_name`, and no other."""
    if (session := session_named(name)) is None:
        return "quorumlog mqtt sessions"
    user, client_id = session
    return shlex.join(["quorumlog", "mqtt", "end", f"--for-user={user}", f"--client-id={client_id}"])
