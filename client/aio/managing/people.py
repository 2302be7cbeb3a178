"""The display names of token users, for the listings of commands and of the console."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.managing.security import Step, describe_security, refused_steps, user_names
from quorumlog.common.acls import WILDCARD
from quorumlog.common.oidc.names import is_token_user, labelled
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.util.durations import Timeout


def user_rows(state: pb.SecuritySettings) -> list[dict[str, Any]]:
    """All users, sorted. Those who have logged in with a token also have `display_name` and `last_login`."""
    rows: dict[str, dict[str, Any]] = {name: {"name": name} for name in user_names(state)}
    for one in state.seen_users:
        last_login = datetime.fromtimestamp(one.last_login_ms // 1000, UTC).isoformat()
        rows[one.name] = {"name": one.name, "display_name": one.display_name or None, "last_login": last_login}
    return [rows[name] for name in sorted(rows)]


async def labels(cluster: Cluster, names: Iterable[str | None], timeout: Timeout) -> dict[str | None, str | None]:
    """Each of these principals, with its display name if it has one and the caller may list users."""
    found = {name: name for name in names}
    if any(name and is_token_user(name) for name in found):
        with suppress(QuorumlogError):
            if await refused_steps(cluster, [Step("describe_security", WILDCARD)], timeout):
                return found
            seen = (await describe_security(cluster, timeout)).seen_users
            found.update((one.name, labelled(one.name, one.display_name)) for one in seen if one.name in found)
    return found


async def label_owners(cluster: Cluster, rows: Sequence[dict[str, Any]], timeout: Timeout) -> None:
    """Give each row an `owner_label` beside its `owner`."""
    found = await labels(cluster, [row["owner"] for row in rows], timeout)
    for row in rows:
        row["owner_label"] = found[row["owner"]]
