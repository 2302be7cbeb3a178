"""The names of token users and their groups: PREFIX:SUBJECT and PREFIX-group:NAME.

Each issuer has its own prefix. All prefixes have one shape, so these names are reserved whatever a node's settings.
"""

import re
from collections.abc import Iterable
from typing import Final

from quorumlog.common.acls import USER_CHARACTERS_MAX, is_name
from quorumlog.proto import client_pb2 as pb

DEFAULT_PREFIX: Final = "oidc"
PREFIX: Final = re.compile(r"oidc(-(?!group\b)[a-z0-9]{1,16})?")
_USER: Final = re.compile(f"{PREFIX.pattern}:")
_USER_OR_GROUP: Final = re.compile(f"{PREFIX.pattern}(-group)?:")
_SUGGESTED_MAX: Final = 5


def is_sign_on_name(name: str) -> bool:
    """Whether only a token can give this name, as its user or as a group."""
    return _USER_OR_GROUP.match(name) is not None


def is_token_user(name: str) -> bool:
    return _USER.match(name) is not None and is_name(name, USER_CHARACTERS_MAX)


def prefix_of(user: str) -> str:
    return user.partition(":")[0]


def group_principal(user: str, group: str) -> str:
    """The name that ACLs have for one of a token user's groups."""
    return f"{prefix_of(user)}-group:{group}"


def labelled(name: str, display_name: str | None) -> str:
    """A principal as people are shown it."""
    return f"{name} ({display_name})" if display_name else name


def suggestion(name: str, seen: Iterable[pb.SeenUser]) -> str:
    """Which token users an unknown name may stand for; empty if none."""
    wanted, found = (name.partition(":")[2] if is_token_user(name) else name).casefold(), []
    for user in seen:
        shown = user.display_name.casefold()
        if wanted in (shown, shown.partition("@")[0], user.name.partition(":")[2].casefold()):
            found.append(labelled(user.name, user.display_name))
    return f"did you mean {' or '.join(found[:_SUGGESTED_MAX])}?" if wanted and found else ""
