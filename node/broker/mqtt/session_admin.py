"""Lists and ends MQTT sessions for an operator, a page at a time. It runs on the keeper: the leader of `mqtt`.

A session's *key* is its user, a NUL byte, and its client id. Pages follow the order of the keys.
"""

from collections.abc import Container
from itertools import chain, islice
from typing import Final, NamedTuple

from quorumlog.node.broker.mqtt.keeper import SESSIONS_PER_STEP, Keeper
from quorumlog.node.broker.mqtt.live_filters import FILTERS_LISTED, ask_hubs
from quorumlog.node.mqtt.session import DEFAULT_EXPIRY_SECONDS, NEVER, StoredSession
from quorumlog.node.mqtt.usage import client_id_of, user_of
from quorumlog.node.util.tasks import pause
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_admin_pb2 as ma
from quorumlog.proto import mqtt_pb2 as mq

PAGE_SESSIONS: Final = 1000
PAGE_BYTES: Final = 1 << 20
EXAMINED_MAX: Final = 8192
"""The most sessions that one page examines, not counting those that the user or client id rules out."""
KEYS_PER_SLICE: Final = 16_384
"""How many keys are compared before yielding to the event loop."""
SESSIONS_PER_SLICE: Final = 128
"""How many sessions are examined before yielding to the event loop."""


class _SessionPage(NamedTuple):
    sessions: list[StoredSession]
    next: bytes
    """The last key that was looked at, if more may follow; otherwise empty."""
    live_matches: Container[bytes]
    """The keys of the sessions that have the selected filter without storing it."""


async def list_sessions(keeper: Keeper, request: ma.ListSessionsRequest) -> ma.ListSessionsResponse:
    """One page of the selected sessions. Raises Refused."""
    page = await _select(keeper, request.selector, request.after, min(request.limit or PAGE_SESSIONS, PAGE_SESSIONS))
    response = ma.ListSessionsResponse(next=page.next)
    live = await ask_hubs(keeper, page.sessions)
    size_bytes = 0
    for number, session in enumerate(page.sessions, 1):
        info = _describe(keeper, session, live.get(session.key, mq.LiveFilters()))
        response.sessions.append(info)
        size_bytes += info.ByteSize()
        if size_bytes >= PAGE_BYTES:
            response.next = session.key
            break
        if not number % SESSIONS_PER_SLICE:
            await pause()
    return response


async def end_sessions(keeper: Keeper, request: ma.EndSessionsRequest) -> ma.EndSessionsResponse:
    """End one page of the selected sessions, or with `dry_run` only count them. Raises Refused."""
    selector = request.selector
    count_max = PAGE_SESSIONS if request.dry_run else SESSIONS_PER_STEP  # the keeper ends them in one log entry
    page = await _select(keeper, selector, request.after, count_max)
    now_ms = keeper.context.clock.wall_ms()
    # Check again: sessions may have changed while `_select` yielded to the event loop.
    sessions = [one for one in page.sessions if _is_selected(keeper, one, selector, now_ms, page.live_matches)]
    if sessions and not request.dry_run:
        # `left_ms` is when a session went offline. An ending with it has no effect if the device returns before the
        # commit, so a session that was selected for being offline is then spared.
        only_offline = selector.offline_ms or (selector.HasField("online") and not selector.online)
        endings = [mq.Ending(key=one.key, left_ms=one.left_ms if only_offline else None) for one in sessions]
        await keeper.end_sessions(endings)
    return ma.EndSessionsResponse(ended=len(sessions), next=page.next)


async def _select(keeper: Keeper, selector: ma.SessionSelector, after: bytes, count_max: int) -> _SessionPage:
    """Up to `count_max` sessions that the selector matches, in order, from those after the key `after`."""
    await keeper.leader.confirmed()  # raises Refused unless this node still leads
    keys = await _next_keys(keeper, selector, after)
    candidates = filter(None, map(keeper.state.by_key.get, keys))
    live_matches = await ask_hubs(keeper, candidates, having=selector.filter) if selector.filter else {}
    now_ms = keeper.context.clock.wall_ms()
    found = []
    for number, key in enumerate(keys, 1):
        session = keeper.state.by_key.get(key)
        if session is not None and _is_selected(keeper, session, selector, now_ms, live_matches):
            found.append(session)
        if len(found) == count_max:
            return _SessionPage(found, key, live_matches)
        if not number % SESSIONS_PER_SLICE:
            await pause()
    return _SessionPage(found, keys[-1] if len(keys) == EXAMINED_MAX else b"", live_matches)


async def _next_keys(keeper: Keeper, selector: ma.SessionSelector, after: bytes) -> list[bytes]:
    """The lowest EXAMINED_MAX keys above `after` that have the selected user and client id, sorted."""
    # A key has exactly one NUL, before its client id. So each condition is a text that the key must have.
    user_and_nul = (selector.user.encode() + b"\0") if selector.HasField("user") else b""
    nul_and_prefix = b"\0" + selector.client_id_prefix.encode()
    nul_and_id = (b"\0" + selector.client_id.encode()) if selector.HasField("client_id") else b""
    keys = list(keeper.state.by_key)
    lowest: list[bytes] = []
    for start in range(0, len(keys), KEYS_PER_SLICE):
        lowest += [
            key
            for key in keys[start : start + KEYS_PER_SLICE]
            if key > after and key.startswith(user_and_nul) and nul_and_prefix in key and key.endswith(nul_and_id)
        ]
        lowest = sorted(lowest)[:EXAMINED_MAX]
        await pause()
    return lowest


def _is_selected(
    keeper: Keeper, session: StoredSession, selector: ma.SessionSelector, now_ms: int, live_matches: Container[bytes]
) -> bool:
    """Whether a session meets the selector's conditions other than user and client id. An expired one never does."""
    is_online = bool(session.hub)  # the id of the hub that has its connection, or 0
    if keeper.expiry_limits.has_expired(session, now_ms):
        return False
    if selector.HasField("online") and selector.online != is_online:
        return False
    if selector.offline_ms and (is_online or now_ms - session.left_ms < selector.offline_ms):
        return False
    return not selector.filter or selector.filter.encode() in session.filters or session.key in live_matches


def _describe(keeper: Keeper, session: StoredSession, live: mq.LiveFilters) -> ma.SessionInfo:
    hub = keeper.state.hubs.get(session.hub)
    limits = keeper.expiry_limits
    expiry_seconds = DEFAULT_EXPIRY_SECONDS if limits.expires_by_default(session) else limits.seconds_for(session)
    return ma.SessionInfo(
        user=user_of(session.key).decode(),
        client_id=client_id_of(session.key).decode(),
        node_id=0 if hub is None else hub.node_id,
        offline_since_ms=session.left_ms,
        expiry_seconds=None if expiry_seconds == NEVER else expiry_seconds,
        filters=[name.decode() for name in islice(chain(session.filters, live.names), FILTERS_LISTED)],
        filter_count=len(session.filters) + live.count,
        backlog=keeper.matcher.count_owed(session),
        will_topic=pb.Record.FromString(session.will).key.decode() if session.will else None,
    )
