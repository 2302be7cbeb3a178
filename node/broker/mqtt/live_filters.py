"""The filters of sessions that end with their connection. They are not stored, so the keeper asks the hubs."""

from collections import defaultdict
from collections.abc import Iterable
from itertools import islice
from typing import Final

from quorumlog.node.broker.mqtt.hub import Hub
from quorumlog.node.broker.mqtt.keeper import Keeper
from quorumlog.node.broker.mqtt.subscriber import Subscriber
from quorumlog.node.mqtt.session import StoredSession
from quorumlog.node.util.tasks import check
from quorumlog.proto import mqtt_pb2 as mq
from quorumlog.proto.relay_pb2 import Request

FILTERS_LISTED: Final = 100
"""The most filters that are listed for one session."""
NAMES_BYTES_MAX: Final = 1 << 20
"""A hub's answer names filters up to this size, and then only counts them."""
TIMEOUT_SECONDS: Final = 5.0


async def ask_hubs(keeper: Keeper, sessions: Iterable[StoredSession], having: str = "") -> dict[bytes, mq.LiveFilters]:
    """Return the unstored filters of these sessions, by key. With `having`, only name those that have that filter.

    Raises:
        Refused: a hub does not answer. The keeper soon gives it up, and its sessions with it.
    """
    context = keeper.context
    keys_by_node = defaultdict(list)
    for session in sessions:
        if not session.expiry_seconds and (hub := keeper.state.hubs.get(session.hub)) is not None:
            keys_by_node[hub.node_id].append(session.key)
    found = {}
    for node_id, keys in keys_by_node.items():
        request = Request(mqtt_live_filters=mq.LiveFiltersRequest(keys=keys, having=having.encode()))
        group_id = keeper.leader.replica.group_id
        response = await context.calls.relayed(group_id, request, TIMEOUT_SECONDS, node_id=node_id)
        check(response.work.error)
        found.update({one.key: one for one in response.mqtt_live_filters.sessions})
    return found


def answer_keeper(hub: Hub | None, request: mq.LiveFiltersRequest) -> mq.LiveFiltersResponse:
    """Return the filters of the named sessions that are connected here."""
    response = mq.LiveFiltersResponse()
    keys = set(request.keys)
    room = 0 if request.having else NAMES_BYTES_MAX
    for subscriber in () if hub is None else hub.lag.readers:
        assert isinstance(subscriber, Subscriber)
        if subscriber.key in keys and (not request.having or request.having in subscriber.filters):
            names = list(islice(subscriber.filters, FILTERS_LISTED if room > 0 else 0))
            room -= sum(map(len, names))
            response.sessions.add(key=subscriber.key, names=names, count=len(subscriber.filters))
    return response
