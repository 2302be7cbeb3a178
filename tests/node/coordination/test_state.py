"""The replicated state alone: commands and directory."""

import math

from hypothesis import given
from hypothesis import strategies as st

from quorumlog.node.coordination.commands import (
    MAX_ANNOUNCE_BYTES,
    MAX_GROUPS_PER_NODE,
    AnnouncementPart,
    Malformed,
    decode_command,
    encode_announcement,
)
from quorumlog.node.coordination.directory import Directory
from quorumlog.node.coordination.view import Announcement, LeaderHint
from quorumlog.raft.types import NodeId, Term

MEMBERS = [NodeId(1), NodeId(2), NodeId(3)]


def said(node_id: int, leaders: dict[int, int], session_id: int = 1, ttl_seconds: float = 10.0) -> Announcement:
    """What node `node_id` says when it leads `leaders`."""
    terms = {group_id: Term(term) for group_id, term in leaders.items()}
    return Announcement(NodeId(node_id), b"inc", session_id, terms, 5_000, 0.5, ttl_seconds)


def parts_of(announcement: Announcement, sequence: int) -> list[AnnouncementPart]:
    """Its parts as they arrive."""
    parts = [decode_command(command) for command in encode_announcement(announcement, sequence)]
    return [part for part in parts if isinstance(part, AnnouncementPart)]


def hear(directory: Directory, announcement: Announcement, sequence: int, now: float = 0.0) -> bool:
    """Apply the whole announcement; True if it counted."""
    return [directory.apply(part, now) for part in parts_of(announcement, sequence)][-1]


@given(st.dictionaries(st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1), max_size=3000), st.integers(0, 2**63))
def test_an_announcement_arrives_as_it_was_said(leaders: dict[int, int], sequence: int) -> None:
    announcement = said(2, leaders)
    commands = encode_announcement(announcement, sequence)
    assert max(map(len, commands)) <= MAX_ANNOUNCE_BYTES
    parts = parts_of(announcement, sequence)
    assert {(part.sequence, part.parts) for part in parts} == {(sequence, len(commands))}
    assert [part.part for part in parts] == list(range(len(commands)))
    assert {group_id: term for part in parts for group_id, term in part.announcement.leaders.items()} == leaders
    assert parts[0].announcement.incarnation == b"inc"


def test_an_announcement_without_end_is_cut() -> None:
    leaders = dict.fromkeys(range(MAX_GROUPS_PER_NODE + 10), 1)
    heard = [group_id for part in parts_of(said(1, leaders), 1) for group_id in part.announcement.leaders]
    assert heard == list(range(MAX_GROUPS_PER_NODE))


@given(st.binary(max_size=300))
def test_arbitrary_bytes_are_no_command_or_one_in_range(command: bytes) -> None:
    try:
        decoded = decode_command(command)
    except Malformed:
        return
    if isinstance(decoded, AnnouncementPart):
        assert math.isfinite(decoded.announcement.load)
        assert decoded.part < decoded.parts
    else:
        assert decoded.name


def test_only_all_parts_together_replace_what_a_node_said() -> None:
    directory = Directory(MEMBERS)
    hear(directory, said(1, {7: 1}), 1)
    first, *middle, last = parts_of(said(1, dict.fromkeys(range(100, 4000), 2)), 2)
    for part in (last, *middle):
        assert not directory.apply(part, 1.0)
    assert directory.leader_hint(7) == LeaderHint(NodeId(1), Term(1))
    assert directory.leader_hint(3999) is None
    assert directory.apply(first, 1.0)
    assert directory.leader_hint(7) is None
    assert directory.leader_hint(3999) == LeaderHint(NodeId(1), Term(2))


def test_an_announcement_that_lost_a_part_gives_way_to_the_next() -> None:
    directory = Directory(MEMBERS)
    for part in parts_of(said(1, dict.fromkeys(range(4000), 1)), 1)[1:]:
        directory.apply(part, 0.0)
    assert hear(directory, said(1, {5: 5}), 2)
    assert not directory.apply(parts_of(said(1, dict.fromkeys(range(4000), 1)), 1)[0], 0.0)
    assert directory.leader_hint(5) == LeaderHint(NodeId(1), Term(5))


def test_within_a_session_only_a_later_announcement_counts_and_a_new_session_always() -> None:
    directory = Directory(MEMBERS)
    assert hear(directory, said(1, {7: 3}, session_id=8), 5)
    assert not hear(directory, said(1, {7: 4}, session_id=8), 5)
    assert not hear(directory, said(1, {7: 4}, session_id=8), 4)
    assert hear(directory, said(1, {7: 1}, session_id=3), 1)
    assert directory.leader_hint(7) == LeaderHint(NodeId(1), Term(1))


def test_a_stranger_is_not_listed() -> None:
    directory = Directory(MEMBERS)
    assert not hear(directory, said(9, {7: 3}), 1)
    assert not directory.figures()
    assert directory.leader_hint(7) is None


def test_what_expires_takes_its_hints_along_and_leaves_those_of_others() -> None:
    directory = Directory(MEMBERS)
    hear(directory, said(1, {7: 3, 8: 3}, ttl_seconds=5), 1, now=100)
    hear(directory, said(2, {7: 2}, ttl_seconds=50), 1, now=100)
    directory.expire(104.9)
    assert 1 in directory.figures()
    directory.expire(105)
    assert 1 not in directory.figures()
    assert directory.leader_hint(7) == LeaderHint(NodeId(2), Term(2))
    assert directory.leader_hint(8) is None
    assert directory.figures().keys() == {2}


announcements = st.tuples(st.integers(1, 3), st.dictionaries(st.integers(0, 3), st.integers(1, 4)), st.integers(0, 20))


@given(st.lists(announcements, max_size=25))
def test_hints_are_the_highest_term_of_what_all_nodes_said_last(steps: list[tuple[int, dict[int, int], int]]) -> None:
    directory, last, now = Directory(MEMBERS), dict[int, tuple[dict[int, int], int]](), 0
    for sequence, (node_id, leaders, wait) in enumerate(steps):
        now += wait
        directory.expire(now)
        hear(directory, said(node_id, leaders, ttl_seconds=15), sequence, now)
        last[node_id] = (leaders, now)
    for group_id in range(4):
        terms = [leaders[group_id] for leaders, at in last.values() if group_id in leaders and now < at + 15]
        hint = directory.leader_hint(group_id)
        assert (hint.term if hint is not None else None) == max(terms, default=None)
        if hint is not None:
            assert last[hint.node_id][0][group_id] == hint.term
