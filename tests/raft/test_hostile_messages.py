"""Well-typed nonsense: whatever arrives, the core answers with StepError or takes it, and stays whole."""

from contextlib import suppress
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from quorumlog.raft import (
    Config,
    Entry,
    EntryKind,
    HardState,
    LogIndex,
    Message,
    MessageType,
    NodeId,
    NotLeader,
    StepError,
    Term,
)
from quorumlog.raft.validation import TERM_JUMP_MAX
from tests.raft.memory_shell import MemoryLog, Shell, SteadyRandom, configuration, entry

pytestmark = pytest.mark.simulated

SMALL = st.integers(0, 9)
ANY = st.one_of(SMALL, SMALL, SMALL, st.sampled_from([-1, 2**32, 2**63, 2**64 - 1]))
ENTRIES = st.builds(Entry, ANY.map(LogIndex), ANY.map(Term), st.sampled_from(EntryKind), st.binary(max_size=3))


@st.composite
def runs(draw: st.DrawFn) -> tuple[Entry, ...]:
    """Entries as a correct leader would send them, so that the deeper code is reached as well."""
    first, count = draw(st.integers(1, 8)), draw(st.integers(0, 4))
    terms = sorted(draw(st.lists(st.integers(1, 5), min_size=count, max_size=count)))
    return tuple(entry(first + place, term) for place, term in enumerate(terms))


FIELDS: dict[str, st.SearchStrategy[Any]] = {
    "sender": st.one_of(st.sampled_from([2, 3]), ANY),
    "to": st.one_of(st.just(1), st.just(1), st.just(1), ANY),
    "entries": st.one_of(st.just(()), runs(), st.lists(ENTRIES, max_size=3).map(tuple)),
    "nonce": st.one_of(st.sampled_from([0, 7]), ANY),
    "configuration": st.none() | st.sets(st.integers(1, 4)).map(lambda voters: configuration(*sorted(voters))),
    **dict.fromkeys(("term", "index", "log_term", "commit_index", "hint_index", "hint_term"), ANY),
    **dict.fromkeys(("last_index", "stable_index", "context"), ANY),
    **dict.fromkeys(("reject", "counting", "force", "quiesce"), st.booleans()),
}


class Spoiled(NamedTuple):
    """A message that would be sound when its turn comes, but for `changes`. Few wholly drawn ones are taken."""

    kind: MessageType
    changes: list[tuple[str, Any]]


SNAPSHOT, APPEND = Spoiled(MessageType.SNAPSHOT, []), Spoiled(MessageType.APPEND, [])
CHANGES = st.one_of([st.tuples(st.just(name), values) for name, values in FIELDS.items()])
SPOILED = st.builds(Spoiled, st.sampled_from([*MessageType, *[MessageType.APPEND] * 3]), st.lists(CHANGES, max_size=2))
OWN_DOINGS = st.sampled_from(["tick", "campaign", "ready", "sync", "read", "propose"])
ACTIONS = st.one_of(st.builds(Message, type=st.sampled_from(MessageType), **FIELDS), SPOILED, OWN_DOINGS)


def sound(shell: Shell, kind: MessageType) -> Message:
    """What node 2 might say to the replica as it is now: an APPEND has three entries that follow its log."""
    node = shell.node
    last, last_term = node.last_index, Term(node._core.log.last_term)
    answers = kind.name.endswith("_RESPONSE")
    stays = answers or (node.leader_id == 2 and kind not in (MessageType.VOTE, MessageType.PRE_VOTE))
    term = Term(node.term if stays else node.term + 1)
    message = Message(kind, NodeId(2), NodeId(1), term, last, last_term, commit_index=node.commit_index)
    if kind is MessageType.APPEND:
        return message._replace(entries=tuple(entry(last + step, term) for step in (1, 2, 3)))
    if kind is MessageType.SNAPSHOT:
        return message._replace(index=LogIndex(last + 3), log_term=term, configuration=node.configuration)
    return message._replace(stable_index=last, last_index=last) if answers else message


def act(shell: Shell, action: str) -> None:
    node = shell.node
    if action == "tick":
        for _ in range(6):
            node.tick()
    elif action == "campaign":
        node.campaign()
    elif action == "ready" and node.has_ready():
        shell.take()
    elif action == "sync":
        shell.sync()
    elif action == "read":
        with suppress(NotLeader):
            node.read_index(1)
    elif action == "propose":
        with suppress(NotLeader):
            shell.propose(b"p")


def observable(shell: Shell) -> tuple[object, ...]:
    node = shell.node
    return (
        node.term, node.vote, node.role, node.leader_id, node.commit_index, node.last_index, node.stable_index,
        node.quiesced, node.has_ready(), node.transferring_to, node.progress(NodeId(2)), node.progress(NodeId(3)),
    )  # fmt: skip


def started(voters: tuple[int, ...], *, counting: bool, elected: bool) -> Shell:
    shell = Shell(
        1,
        configuration(*voters),
        Config(NodeId(1)),
        SteadyRandom(1),
        disk=MemoryLog([entry(index, 1) for index in range(3, 6)], offset=2, offset_term=1),
        disk_hard_state=HardState(Term(1), NodeId(0)),
        nonce=0 if counting else 7,
        commit_index=3,
    )
    if elected:
        shell.node.campaign()
        for kind in (MessageType.PRE_VOTE_RESPONSE, MessageType.VOTE_RESPONSE):
            act(shell, "ready")
            act(shell, "sync")
            shell.node.step(Message(kind, NodeId(2), NodeId(1), Term(2)))
    return shell


def assert_refused(shell: Shell, message: Message) -> None:
    before = observable(shell)
    with pytest.raises(StepError):
        shell.node.step(message)
    assert observable(shell) == before


@pytest.mark.slow
@settings(max_examples=4 * settings().max_examples, suppress_health_check=[HealthCheck.too_slow])
@given(
    st.lists(ACTIONS, min_size=5, max_size=25),
    st.sampled_from([(1,), (1, 2), (1, 2, 3), (2, 3)]),
    st.booleans(),
    st.booleans(),
)
@example([SNAPSHOT, "ready", Spoiled(MessageType.VOTE, [("force", True)]), APPEND, "sync"], (1, 2, 3), True, False)
def test_nonsense_is_refused_without_effect(
    actions: list[Message | Spoiled | str], voters: tuple[int, ...], counting: bool, elected: bool
) -> None:
    shell = started(voters, counting=counting, elected=elected)
    commit_index, term = shell.node.commit_index, shell.node.term
    for action in actions:
        if isinstance(action, str):
            act(shell, action)
        else:
            message = (
                action if isinstance(action, Message) else sound(shell, action.kind)._replace(**dict(action.changes))
            )
            before = observable(shell)
            try:
                shell.step(message)
            except StepError:
                assert observable(shell) == before
        shell.node.check_invariants()
        assert shell.node.commit_index >= commit_index
        assert shell.node.term >= term
        commit_index, term = shell.node.commit_index, shell.node.term


@given(st.lists(OWN_DOINGS, max_size=8), st.booleans(), st.integers(0, 2), st.integers(1, 2**63))
def test_an_append_is_taken_and_the_same_with_one_lie_is_not(
    doings: list[str], elected: bool, place: int, excess: int
) -> None:
    shell = started((1, 2, 3), counting=True, elected=elected)
    for doing in doings:
        act(shell, doing)
    append = sound(shell, MessageType.APPEND)
    before, one, behind = append.entries[:place], append.entries[place], append.entries[place + 1 :]
    for lie in (
        entry(one.index + excess, one.term),
        entry(one.index - 1, one.term),
        entry(one.index, append.term + excess),
        entry(one.index, append.log_term - 1),
    ):
        assert_refused(shell, append._replace(entries=(*before, lie, *behind)))
    assert_refused(shell, append._replace(term=Term(shell.node.term + TERM_JUMP_MAX + excess)))
    assert_refused(shell, append._replace(to=NodeId(1 + excess)))
    shell.node.step(append)
    assert shell.node.last_index == append.entries[-1].index


@given(st.integers(0, 5), st.integers(1, 2**63))
def test_an_acknowledgement_commits_unless_it_is_of_more_than_there_is(proposals: int, excess: int) -> None:
    shell = started((1, 2, 3), counting=True, elected=True)
    for doing in (*["propose"] * proposals, "ready", "sync"):
        act(shell, doing)
    acknowledgement = sound(shell, MessageType.APPEND_RESPONSE)
    assert_refused(shell, acknowledgement._replace(index=LogIndex(acknowledgement.index + excess)))
    shell.node.step(acknowledgement)
    assert shell.node.commit_index == shell.node.last_index
