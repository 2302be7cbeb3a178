"""How full MQTT's limits are and who takes most of them, for the metrics and for `doctor`."""

import shlex
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from quorumlog.common.findings import finding
from quorumlog.node.broker.mqtt.hub import Hub
from quorumlog.node.broker.mqtt.keeper import Keeper
from quorumlog.node.metadata.mqtt_topics import SHARES_MAX
from quorumlog.node.mqtt.filter_memory import CLIENT_BYTES_MAX, FilterMemory
from quorumlog.node.mqtt.reserve import UserShare
from quorumlog.node.mqtt.usage import SESSIONS_MAX, client_id_of, user_of
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import MQTT_MESSAGES
from quorumlog.proto.quotas import ANONYMOUS

NEARLY_FULL: Final = 0.8
"""Above this fraction of a limit, the node warns."""
USERS_NAMED: Final = 3
"""How many of the largest users a warning names."""
BEHIND_SECONDS: Final = 30
"""From this lag on, a subscriber is reported."""
CLIENT_ID_SHOWN: Final = 100
"""How many characters of a client id a warning shows."""


class LimitUse(NamedTuple):
    """One limit, as this node knows it."""

    name: str
    """The metrics' label: retained, filters, sessions or shares."""
    number: int
    """How many messages, filters, sessions or shared subscriptions there are."""
    fullness: float
    """The used fraction of the limit."""
    largest: Callable[[int], list[UserShare]]
    """`largest(n)` returns the n users who take most. It looks at all users, so it is called only on demand."""


def limit_uses(hub: Hub | None, keeper: Keeper | None) -> Iterator[LimitUse]:
    """The limits that this node knows.

    It has a `hub`, and limits of its own, if it serves MQTT clients. It has the `keeper`, which knows the limits of the
    whole cluster, if it leads the topic `mqtt`.
    """
    if hub is not None:
        yield LimitUse("retained", hub.retained.total.count, hub.retained.fullness, hub.retained.largest_owners)
        filters = hub.filter_memory
        yield LimitUse("filters", filters.count, filters.fullness, filters.largest_users)
    if keeper is not None:
        state = keeper.state
        yield LimitUse("sessions", state.usage.count, state.usage.fullness, state.usage.largest_users)
        yield LimitUse("shares", len(state.shares), len(state.shares) / SHARES_MAX, state.largest_sharers)


def user_name(user: bytes) -> str:
    return user.decode() or ANONYMOUS


def limit_findings(node_id: int, hub: Hub | None, keeper: Keeper | None) -> Iterator[pb.Finding]:
    """Warn the operator of limits that are nearly reached. MQTT has no way to warn the clients."""
    left_out = 0 if hub is None else hub.retained.left_out  # retained messages that did not fit into memory
    for use in limit_uses(hub, keeper):
        has_overflowed = use.name == "retained" and left_out > 0
        if use.fullness <= NEARLY_FULL and not has_overflowed:
            continue
        largest = use.largest(USERS_NAMED)
        takers = ", ".join(f"{user_name(one.user)!r} has {one.number} ({one.share:.0%})" for one in largest)
        taken = f"take {use.fullness:.0%} of their limit: {takers}"
        whose = f"--for-user {shlex.quote(user_name(largest[0].user))}" if largest else ""
        if use.name == "retained":
            text = f"{use.number} retained MQTT messages {taken}"
            if left_out:
                text += f"; {left_out} were left out"
            fix = f"see quorumlog mqtt retained list {whose}, and clear unused ones; or raise memory_bytes"
            yield finding(pb.WARNING, "MQTT_RETAINED_FULL", node_id, text, fix)
        elif use.name == "filters":
            text = f"{use.number} filters of connected MQTT clients {taken}"
            fix = f"see quorumlog mqtt sessions --online {whose}; use wildcards, or spread them over clients and nodes"
            if hub is not None and _more_memory_helps(hub.filter_memory):
                fix += "; or raise memory_bytes"
            yield finding(pb.WARNING, "MQTT_FILTERS_FULL", node_id, text, fix)
        elif use.name == "sessions":
            text = f"{use.number} MQTT sessions {taken}"
            fix = f"see quorumlog mqtt sessions {whose}, and end unused ones"
            if use.number <= NEARLY_FULL * SESSIONS_MAX:  # no setting raises their number
                fix += "; or raise memory_bytes"
            yield finding(pb.WARNING, "MQTT_SESSIONS_FULL", f"topic {MQTT_MESSAGES!r}", text, fix)
        else:
            text = f"{use.number} shared MQTT subscriptions {taken}"
            fix = f"see quorumlog mqtt sessions {whose}, and end those with unused ones"
            yield finding(pb.WARNING, "MQTT_SHARES_FULL", f"topic {MQTT_MESSAGES!r}", text, fix)


def _more_memory_helps(filters: FilterMemory) -> bool:
    """Whether more memory would help. It does not if the only limit in reach is the fixed one for a single client."""
    return filters.client_bytes_max < CLIENT_BYTES_MAX or filters.size_bytes > NEARLY_FULL * filters.size_bytes_max


def lag_findings(node_id: int, hub: Hub) -> Iterator[pb.Finding]:
    """Names the slowest subscribers, long before retention takes their messages."""
    named = [
        f"{client_id_of(lag.key).decode()[:CLIENT_ID_SHOWN]!r} of user {user_name(user_of(lag.key))!r} "
        f"by {lag.seconds:.0f} s and up to {lag.records} messages"
        for lag in hub.lag.slowest
        if lag.seconds >= BEHIND_SECONDS
    ]
    if named:
        text = f"connected MQTT subscribers are behind: {', '.join(named)}"
        fix = "check that they read and acknowledge, or spread the work with a shared subscription"
        yield finding(pb.WARNING, "MQTT_SUBSCRIBER_BEHIND", node_id, text, fix)
