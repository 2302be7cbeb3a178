"""The replicated state machine of all MQTT sessions. It is part of the partition of the topic `mqtt`.

Terms (see docs/contributors/mqtt.md, and mqtt.proto for the messages):
- A *hub* is one node's side of MQTT, from its first client until it loses contact with the leader.
- A *step* is a log entry that changes this state. A hub numbers its steps, so a repeated one takes effect once.
- A *call* is a connection's request within a step: claim a session, change filters, report progress or release.
- A *match* is the offset of a message that a session's filter matches. The leader finds them, and logs them in steps.
- A *backlog* holds the matches that a session has not received yet (backlog.py).
- A *cursor* is the offset below which a session is owed nothing. A filter applies from the offset `since`.
- A *walk* sends the retained messages of a new subscription (walks.py).
- An *ending* is the leader's order to end a session: for an operator, a deleted user, or an expiry that it judges.

A connection owns its session until it releases it, another claims it by force, or its hub is lost.
A session without an owner is *offline*, and its `hub` is 0.
"""

import heapq
from collections import Counter
from dataclasses import dataclass, field
from itertools import zip_longest
from math import inf
from typing import Final

from quorumlog.node.metadata.mqtt_topics import SHARES_MAX
from quorumlog.node.mqtt.backlog import RANGES_MAX, OffsetRanges, SessionBacklog
from quorumlog.node.mqtt.packets import QOS_MASK
from quorumlog.node.mqtt.reserve import UserShare, leaves_reserve
from quorumlog.node.mqtt.session import PACKET_ID_BYTES, SESSION_BYTES, Filter, StoredSession, filter_bytes
from quorumlog.node.mqtt.table import SessionTable
from quorumlog.node.mqtt.usage import SHARED_SUBSCRIPTIONS_PER_USER, Usage, user_of
from quorumlog.node.util.mqtt_filters import SHARE_PREFIX, FilterIndex
from quorumlog.proto import mqtt_pb2 as mq

ALL_OFFSETS_MAX: Final = 2_000_000
"""For replaying steps of level 12: with more offsets in all backlogs, one that grows becomes a single range."""
ALL_RANGES_MAX: Final = 1_000_000
"""With more ranges than this in all backlogs together, a backlog that grows is cut to FEW_RANGES."""
FEW_RANGES: Final = 16
RELEASES_MAX: Final = 256
"""How many sessions of a lost hub one step releases."""
PREPARED_MAX: Final = 512
"""How many sessions one call of `prepare_some` decodes."""


@dataclass(slots=True, eq=False)
class HubState:
    """What the cluster knows of one hub."""

    hub: int
    """The hub's random id."""
    node_id: int
    sequence: int = 0
    """The number of its last applied step."""
    result: mq.StepResult = field(default_factory=mq.StepResult)
    """The result of that step, which a repeat of it gets again."""
    lost: bool = False
    """True once the leader has given the hub up. It is removed when all its sessions are released."""
    evicted: set[int] = field(default_factory=set)
    """The connections that the hub must close, until it has released them."""
    ended: set[int] = field(default_factory=set)
    """Those of `evicted` whose session was ended, not taken over."""
    evictions: int = 0
    """How many were ever added to `evicted`. When it grows, the hub is sent `evicted` again."""
    connections: dict[int, bytes] = field(default_factory=dict)
    """By connection number: the key of the session that the connection owns."""

    @classmethod
    def of(cls, stored: mq.Hub) -> HubState:
        # Copy the result. A reference to it would keep the whole snapshot in memory.
        result = mq.StepResult.FromString(stored.result.SerializeToString())
        hub = cls(stored.hub, stored.node_id, stored.sequence, result, stored.lost, set(stored.evicted))
        hub.ended = set(stored.ended)
        hub.evictions = stored.evictions
        hub.connections = dict(zip(stored.connections[:], stored.keys[:], strict=True))
        return hub

    def stored(self) -> mq.Hub:
        hub = mq.Hub(hub=self.hub, node_id=self.node_id, sequence=self.sequence, result=self.result, lost=self.lost)
        hub.evicted.extend(sorted(self.evicted))
        hub.ended.extend(sorted(self.ended))
        hub.evictions = self.evictions
        hub.connections.extend(self.connections)
        hub.keys.extend(self.connections.values())
        return hub


@dataclass(slots=True)
class Share:
    """A shared subscription (`$share/GROUP/FILTER`)."""

    since: int
    """The offset at which its first session subscribed."""
    user: bytes
    """That session's user, whose limit it counts against."""
    sessions: int = 0
    """How many sessions have it."""


class StoredSessions:
    """All sessions, hubs and shared subscriptions. Only `apply` changes what is replicated.

    Invariants:
    - Below `matched`, a session's undelivered messages are in its backlog, or in `filter_backlogs` under its filters.
    - `filter_backlogs` has no empty entry, and none at all until `has_fleets_level`.
    - A session is online exactly if one hub's `connections` names it.
    """

    def __init__(self, stored: mq.SessionsSnapshot | None = None) -> None:
        stored = stored or mq.SessionsSnapshot()
        self.matched = stored.matched
        """Below this offset of the log, the leader has logged the matches and copied the retained messages."""
        self.has_fleets_level = stored.fleets
        """False while stored steps of level 12 are replayed, whose rules differ. Any later step sets it for good."""
        self.keeps_backlogs = stored.keeps_backlogs
        """False while stored steps below level 14 are replayed: those end every session at its deadline."""
        self.filter_backlogs = {one.filter: OffsetRanges(one.offsets[:], one.ends[:]) for one in stored.filter_backlogs}
        """By filter that several sessions have: the offsets that it matches, stored once for all of them."""
        self.hubs = {one.hub: HubState.of(one) for one in stored.hubs}
        self.by_key = SessionTable(stored, on_decoded=self._index_all)
        """The sessions, each decoded at its first use. After `mark_changed`, one is encoded again for snapshots."""
        self.index = FilterIndex[StoredSession, int]()
        """The sessions by filter, each with the filter's first offset. It has only the filters whose messages are kept
        for an offline session: QoS above 0, and not shared. It is complete once `by_key.is_decoded`.
        """
        self.shares = {one.name: Share(one.since, one.user, one.sessions) for one in stored.shares}
        """The shared subscriptions, by their whole name."""
        self.due_wills = dict.fromkeys(stored.due_wills[:])
        """The keys of the sessions whose will must be appended next, oldest first."""
        self.usage = Usage(stored.usage)
        self.range_count = stored.offsets
        """How many ranges all backlogs have, with those of filters."""
        self._deadlines: list[tuple[float, bytes]] | None = None
        """A heap of offline sessions' `deadline_ms` and keys, some outdated. None until the leader builds it."""
        self._unprepared: list[bytes] = []
        """The keys that `prepare_some` has yet to look at."""

    def stored(self) -> mq.SessionsSnapshot:
        """The state for a snapshot."""
        hubs = [one.stored() for one in self.hubs.values()]
        snapshot = mq.SessionsSnapshot(
            hubs=hubs, matched=self.matched, due_wills=self.due_wills, offsets=self.range_count
        )
        snapshot.fleets = self.has_fleets_level
        snapshot.keeps_backlogs = self.keeps_backlogs
        for name, ranges in self.filter_backlogs.items():
            snapshot.filter_backlogs.add(filter=name, offsets=ranges.starts, ends=ranges.ends)
        for name, share in self.shares.items():
            snapshot.shares.add(name=name, since=share.since, user=share.user, sessions=share.sessions)
        self.by_key.store(snapshot)
        self.usage.store(snapshot.usage)
        return snapshot

    def session_of(self, hub: HubState, connection: int) -> StoredSession | None:
        """The session that a connection owns."""
        return None if (key := hub.connections.get(connection)) is None else self.by_key[key]

    def missing_room(self, step: mq.Step) -> Counter[bytes]:
        """By user: about how many sessions must end, so that their limits refuse no call of a hub's next step."""
        hub = self.hubs.get(step.hub)
        added_bytes = 0
        count = 0
        missing = Counter[bytes]()
        for call in step.calls:
            session = None if hub is None else self.session_of(hub, call.connection)
            if call.HasField("claim") and call.claim.key not in self.by_key:
                key = call.claim.key
                size_bytes = _claimed_bytes(call.claim, is_new=True)
                count += 1
            elif session is not None and (size_bytes := _subscribed_bytes(session, call.change_filters)):
                key = session.key
            else:
                continue
            added_bytes += size_bytes
            if not self.usage.has_room(key, added_bytes, count):
                missing[user_of(key)] += max(1, size_bytes // SESSION_BYTES)
        return missing

    def missing_shares(self, step: mq.Step) -> list[bytes]:
        """The users for whom the limit on shared subscriptions would refuse a call of a hub's next step."""
        hub = self.hubs.get(step.hub)
        begun: set[bytes] = set()
        missing: dict[bytes, None] = {}
        for call in step.calls:
            session = None if hub is None else self.session_of(hub, call.connection)
            if session is not None and (names := self._new_shares(call.change_filters) - begun):
                begun |= names
                if not self._may_begin_shares(user_of(session.key), len(begun)):
                    missing[user_of(session.key)] = None
        return list(missing)

    def largest_sharers(self, count: int) -> list[UserShare]:
        """The users who have begun most shared subscriptions, the largest first."""
        begun = Counter(share.user for share in self.shares.values())
        return [UserShare(user, number, number / SHARES_MAX) for user, number in begun.most_common(count)]

    def prepare_some(self) -> bool:
        """For the leader: decode a few sessions, and note their deadlines. Returns whether all are done."""
        if self._deadlines is None:
            self._deadlines = []
            self._unprepared = list(self.by_key)
        for _ in range(min(PREPARED_MAX, len(self._unprepared))):
            session = self.by_key.get(self._unprepared.pop())
            if session is not None and (due_ms := session.deadline_ms) < inf:
                heapq.heappush(self._deadlines, (due_ms, session.key))
        return not self._unprepared

    def take_due(self, now_ms: int, count: int) -> list[bytes]:
        """For the leader: the keys of up to `count` sessions whose will or expiry is due.

        Only sessions that `prepare_some` has seen are found. Each is returned once, until `forget_deadlines`.
        """
        keys: list[bytes] = []
        while self._deadlines and self._deadlines[0][0] <= now_ms and len(keys) < count:
            due_ms, key = heapq.heappop(self._deadlines)
            session = self.by_key.get(key)
            # The default expiry ends no session by itself; see `_apply_deadline`.
            if (
                session is not None
                and session.deadline_ms == due_ms
                and (session.will or not session.has_default_expiry)
            ):
                keys.append(key)
        return keys

    def forget_deadlines(self) -> None:
        """Drop the heap of deadlines. `prepare_some` builds it again."""
        self._deadlines = None
        self._unprepared = []

    def apply(self, step: mq.Step, end_offset: int) -> None:
        """Apply a committed step. `end_offset` is where the log ends after the step's own records."""
        self.usage.size_bytes_max = step.size_bytes_max
        self.has_fleets_level |= step.fleets
        self.keeps_backlogs |= step.keeps_backlogs
        if step.hub:
            self._apply_calls(step, end_offset)
        for hub_id in step.lost_hubs:
            self._release_lost_hub(hub_id, step.now_ms)
        for ending in step.endings:
            self._end(ending, step.now_ms)
        # These sessions' wills are in the log now.
        for key in step.wills_sent:
            if key in self.due_wills:
                del self.due_wills[key]
                self._set_will(self.by_key[key], mq.Will())
        # A session whose will is sent may end now. Those in `due` have reached the time of their will or their expiry.
        for key in (*step.wills_sent, *step.due):
            if (session := self.by_key.get(key)) is not None and not session.hub:
                self._apply_deadline(session, step.now_ms)
        # New matches are either for one session, or for all sessions that have a filter.
        for matches in step.matches:
            if matches.filter:
                self._add_to_filter(matches, step.log_start)
            elif (session := self.by_key.get(matches.key)) is not None:
                self._add_to_session(session, matches, step.log_start)
        self.matched = max(self.matched, step.matched)
        self.by_key.encode_changes()

    @property
    def _ranges_max(self) -> int:
        """How many ranges a growing backlog may have now."""
        return RANGES_MAX if self.range_count <= ALL_RANGES_MAX else FEW_RANGES

    def _add_to_session(self, session: StoredSession, matches: mq.Matches, log_start: int) -> None:
        backlog = session.backlog
        self.by_key.mark_changed(session)
        self.range_count -= len(backlog.ranges)
        if matches.ends:
            backlog.add_ranges(OffsetRanges(matches.offsets[:], matches.ends[:]), self._ranges_max, log_start)
        else:
            # A stored step of level 12 has single offsets. With `dense`, the backlog becomes one range instead.
            backlog.add_offsets(matches.offsets[:], dense=matches.dense or self.range_count > ALL_OFFSETS_MAX)
        self.range_count += len(backlog.ranges)

    def _add_to_filter(self, matches: mq.Matches, log_start: int) -> None:
        ranges = self.filter_backlogs.setdefault(matches.filter, OffsetRanges())
        self.range_count -= len(ranges)
        ranges.drop_below(matches.cursor)  # no session with this filter is owed anything below it
        ranges.update(OffsetRanges(matches.offsets[:], matches.ends[:]))
        ranges.coarsen(self._ranges_max, log_start)  # joins neighbouring ranges if there are too many
        self.range_count += len(ranges)
        if not ranges:
            del self.filter_backlogs[matches.filter]

    def _apply_calls(self, step: mq.Step, end_offset: int) -> None:
        """Apply a hub's part of a step, unless the step is a repeat or the hub is lost."""
        if step.sequence == 1 and step.hub not in self.hubs:
            self.hubs[step.hub] = HubState(step.hub, step.node_id)
        hub = self.hubs.get(step.hub)
        if hub is None or hub.lost or step.sequence != hub.sequence + 1:
            return
        # Note each message with QoS 2 in its publisher's session, which can then recognize a resend. `receivers` has
        # the publishers' connections. A stored step of level 12 has no checksums.
        for connection, packet_id, checksum in zip_longest(step.receivers, step.received, step.checksums, fillvalue=0):
            if (session := self.session_of(hub, connection)) is not None:
                self._note_received(session, packet_id, checksum)
        hub.sequence = step.sequence
        # `refused` has the positions of messages that were left out because their connection owned no session.
        # `refusal` is the error if all messages were rejected, for example by a full disk.
        hub.result = mq.StepResult(
            outcomes=[self._apply_call(hub, call, step.now_ms, end_offset) for call in step.calls],
            refused=step.refused,
            refusal=step.refusal if step.HasField("refusal") else None,
            end_offset=end_offset,
        )

    def _apply_call(self, hub: HubState, call: mq.Call, now_ms: int, end_offset: int) -> mq.Outcome.ValueType:
        """Apply one call, and return its outcome. RESUMED is a success whose answer also carries the session."""
        kind = call.WhichOneof("kind")
        session = self.session_of(hub, call.connection)
        if kind == "claim":
            return self._claim(hub, call, now_ms, end_offset) if session is None else mq.DONE
        if kind == "release":
            hub.evicted.discard(call.connection)
            hub.ended.discard(call.connection)
        if session is None:
            return mq.NOT_OWNER
        if kind is None:  # the call only asks for the session
            return mq.RESUMED
        self.by_key.mark_changed(session)
        if kind == "change_filters":
            return self._change_filters(session, call.change_filters, end_offset)
        if kind == "progress":
            self._store_progress(session, call.progress)
            return mq.DONE
        # What is left is a release.
        if call.release.HasField("progress"):
            self._store_progress(session, call.release.progress)
        if call.release.HasField("expiry_seconds"):
            session.expiry_seconds = call.release.expiry_seconds
        if call.release.drop_will:
            self._set_will(session, mq.Will())
        self._release(session, now_ms)
        return mq.DONE

    def _claim(self, hub: HubState, call: mq.Call, now_ms: int, end_offset: int) -> mq.Outcome.ValueType:
        """Make a connection the owner of its client's session, which is created if necessary."""
        claim = call.claim
        if not self._free_session(claim, now_ms):
            return mq.BUSY
        session = self.by_key.get(claim.key)
        is_new = session is None
        added_bytes = _claimed_bytes(claim, is_new=is_new)
        # A session that exists may return to a full cluster, unless it brings a large will.
        needs_room = added_bytes >= SESSION_BYTES
        if needs_room and not self._has_room(claim.key, added_bytes, count=int(is_new)):
            return mq.FULL
        if session is None:
            session = StoredSession(claim.key, SessionBacklog(end_offset))
            session.began_ms = now_ms if self.keeps_backlogs else 0
            self.by_key.add(session)
            self.usage.add(claim.key, session.size_bytes, count=1)
        session.was_resumed |= self.keeps_backlogs and not is_new
        self._set_will(session, claim.will)
        session.hub = hub.hub
        session.connection = call.connection
        session.left_ms = 0
        session.protocol = claim.protocol
        session.user_deleted_ms = max(session.user_deleted_ms, claim.user_deleted_ms)
        session.expiry_seconds = claim.expiry_seconds
        hub.connections[call.connection] = claim.key
        return mq.DONE if is_new else mq.RESUMED

    def _free_session(self, claim: mq.Claim, now_ms: int) -> bool:
        """Evict the session's previous connection, and end the session if the claim must not resume it.

        Returns whether the claim can go ahead: that connection is gone, and no will of it waits to be appended.
        Otherwise an old "offline" could follow the new connection's "online".
        """
        session = self.by_key.get(claim.key)
        if session is not None and session.hub:
            self._evict(session)
            may_take_now = claim.force or self.hubs[session.hub].lost
            if not may_take_now:
                return False
            self._release(session, now_ms)
        session = self.by_key.get(claim.key)  # the release may have removed it
        if session is not None:
            # If a user of this name was deleted since the session began, the session belongs to that former user.
            is_of_deleted_user = claim.user_deleted_ms > session.user_deleted_ms
            if claim.clean or is_of_deleted_user:
                session.expiry_seconds = 0  # so it expires at once
            self._apply_deadline(session, now_ms)
        return claim.key not in self.due_wills

    def _evict(self, session: StoredSession) -> None:
        """Tell an online session's hub to close its connection."""
        owner = self.hubs[session.hub]
        if session.connection not in owner.evicted:
            owner.evicted.add(session.connection)
            owner.evictions += 1

    def _end(self, ending: mq.Ending, now_ms: int) -> None:
        """End a session if the ending's conditions still hold. One with a will stays until that is in the log."""
        session = self.by_key.get(ending.key)
        if session is None:
            return
        if ending.HasField("left_ms") and (session.hub or session.left_ms != ending.left_ms):
            return  # its client has been back since the leader decided
        if ending.HasField("user_deleted_ms") and session.user_deleted_ms >= ending.user_deleted_ms:
            return  # it belongs to a new user with the deleted one's name
        session.expiry_seconds = 0  # so it expires as soon as it is offline
        if session.hub:
            self._evict(session)
            self.hubs[session.hub].ended.add(session.connection)
            self._release(session, now_ms)
        else:
            self._apply_deadline(session, now_ms)

    def _has_room(self, key: bytes, size_bytes: int, *, count: int) -> bool:
        rule = self.usage.has_room if self.has_fleets_level else self.usage.has_room_before_fleets
        return rule(key, size_bytes, count)

    def _new_shares(self, change: mq.ChangeFilters) -> set[bytes]:
        """The names of the shared subscriptions that a change would begin."""
        return {one.name for one in change.added if one.name.startswith(SHARE_PREFIX) and one.name not in self.shares}

    def _may_begin_shares(self, user: bytes, count: int) -> bool:
        """Whether a user may begin `count` more shared subscriptions."""
        own = count + sum(one.user == user for one in self.shares.values())
        if not self.has_fleets_level:  # a stored step of level 12 is replayed
            return not user or own <= SHARED_SUBSCRIPTIONS_PER_USER
        # Clients without a login need not leave a reserve while no other user has a session. They then count as
        # holding 0, so that only the total limits them.
        own_limited = own if self.usage.has_own_limit(user) else 0
        return leaves_reserve(total=len(self.shares) + count, own=own_limited, limit=SHARES_MAX)

    def _change_filters(
        self, session: StoredSession, change: mq.ChangeFilters, end_offset: int
    ) -> mq.Outcome.ValueType:
        added_bytes = _subscribed_bytes(session, change)
        if added_bytes and not self._has_room(session.key, added_bytes, count=0):
            return mq.FULL
        begun = self._new_shares(change)
        user = user_of(session.key)
        if begun and not self._may_begin_shares(user, len(begun)):
            return mq.SHARES_FULL
        before_bytes = session.size_bytes
        for name in change.removed:
            self._remove_filter(session, name)
        for one in change.added:
            old = session.filters.get(one.name)
            since = end_offset if old is None else old.since
            if one.name.startswith(SHARE_PREFIX):
                share = self.shares.setdefault(one.name, Share(since, user))
                since = share.since
                if old is None:
                    share.sessions += 1
            added = Filter(one.name, one.options, one.subscription_id, since)
            if one.walk:  # the number of a new walk, or 0
                added = added._replace(walk_number=one.walk, walk_since=end_offset)
            elif old is not None:  # its walk may be unfinished
                added = added._replace(walk_number=old.walk_number, walk_since=old.walk_since)
            session.put_filter(added)
            self._index(session, added)
        self.usage.add(session.key, session.size_bytes - before_bytes)
        # RESUMED sends the session back, from which the hub learns each shared subscription's `since`.
        return mq.RESUMED if any(one.name in self.shares for one in change.added) else mq.DONE

    def _index_all(self, session: StoredSession) -> None:
        for one in session.filters.values():
            self._index(session, one)

    def _index(self, session: StoredSession, added: Filter) -> None:
        """Put a filter into `index`. One that does not belong there is removed, since it may replace one that did."""
        if added.options & QOS_MASK and not added.name.startswith(SHARE_PREFIX):
            self.index.add(added.name, session, added.since)
        else:
            self.index.discard(added.name, session)

    def _remove_filter(self, session: StoredSession, name: bytes) -> None:
        if session.remove_filter(name) and name in self.shares:
            self.shares[name].sessions -= 1
            if not self.shares[name].sessions:
                del self.shares[name]
        self.index.discard(name, session)

    def _store_progress(self, session: StoredSession, progress: mq.Progress) -> None:
        """Store how far a client has got, so that its next connection can resume there.

        `cursor` trims the backlog. `released` has the packet ids of the messages with QoS 2 that the client has
        published and completed with PUBREL; they are forgotten. The other fields describe deliveries to the client,
        and are stored encoded.
        """
        self.range_count -= len(session.backlog.ranges)
        session.backlog.advance(progress.cursor)
        self.range_count += len(session.backlog.ranges)
        for packet_id in progress.released:
            if session.received.pop(packet_id, None) is not None:
                self.usage.add(session.key, -PACKET_ID_BYTES)
        kept = mq.Progress()
        kept.CopyFrom(progress)
        kept.ClearField("cursor")
        kept.ClearField("released")
        encoded = kept.SerializeToString(deterministic=True)
        self.usage.add(session.key, 2 * (len(encoded) - len(session.progress)))
        session.progress = encoded

    def _note_received(self, session: StoredSession, packet_id: int, checksum: int) -> None:
        """Note a stored message with QoS 2. It replaces one whose packet id a rebooted client has used again."""
        self.by_key.mark_changed(session)
        if packet_id not in session.received:
            self.usage.add(session.key, PACKET_ID_BYTES)
        session.received[packet_id] = checksum

    def _set_will(self, session: StoredSession, will: mq.Will) -> None:
        self.by_key.mark_changed(session)
        self.usage.add(session.key, 2 * (len(will.record) - len(session.will)))
        session.will = will.record
        session.will_delay_seconds = will.delay_seconds
        session.will_is_due = False
        session.will_groups = tuple(will.groups[:])

    def _release_lost_hub(self, hub_id: int, now_ms: int) -> None:
        """Mark a hub as lost, and release some of its sessions. Later steps release the rest."""
        if (hub := self.hubs.get(hub_id)) is not None:
            hub.lost = True
            for connection in heapq.nsmallest(RELEASES_MAX, hub.connections):
                self._release(self.by_key[hub.connections[connection]], now_ms)
            if not hub.connections:
                del self.hubs[hub_id]

    def _release(self, session: StoredSession, now_ms: int) -> None:
        """Take a session offline."""
        del self.hubs[session.hub].connections[session.connection]
        session.hub = 0
        session.connection = 0
        session.left_ms = now_ms
        session.was_resumed |= self.keeps_backlogs and not session.began_ms  # it may have been, before that was noted
        self._apply_deadline(session, now_ms)

    def _apply_deadline(self, session: StoredSession, now_ms: int) -> None:
        """Make an offline session's will due, end the session, or note when to look again."""
        self.by_key.mark_changed(session)
        if session.deadline_ms <= now_ms and session.will:
            session.will_is_due = True
            self.due_wills[session.key] = None
        elif session.deadline_ms <= now_ms:
            # The leader judges one with the default expiry (expiry.py), and may send an ending.
            if not (self.keeps_backlogs and session.has_default_expiry):
                self._remove(session)
        elif self._deadlines is not None and len(self._deadlines) > 2 * len(self.by_key) + 64:
            self.forget_deadlines()  # most entries are outdated, so rebuild the heap
        elif self._deadlines is not None and session.deadline_ms < inf:
            heapq.heappush(self._deadlines, (session.deadline_ms, session.key))

    def _remove(self, session: StoredSession) -> None:
        self.usage.add(session.key, -session.size_bytes, count=-1)
        self.range_count -= len(session.backlog.ranges)
        for name in list(session.filters):
            self._remove_filter(session, name)
        self.by_key.remove(session.key)


def _claimed_bytes(claim: mq.Claim, *, is_new: bool) -> int:
    """The memory that a claim adds. Sizes count twice, here and elsewhere, because a session is also kept encoded."""
    return 2 * len(claim.will.record) + (SESSION_BYTES + 2 * len(claim.key) if is_new else 0)


def _subscribed_bytes(session: StoredSession, change: mq.ChangeFilters) -> int:
    """The memory of the filters that a change adds to a session."""
    return sum(filter_bytes(one.name) for one in change.added if one.name not in session.filters)
