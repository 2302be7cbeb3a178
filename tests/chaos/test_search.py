"""The small-model search finds nothing in the shipped core, and finds what is broken on purpose."""

import pytest

from quorumlog.chaos.sim import search
from quorumlog.chaos.sim.cluster.failures import Verdict
from quorumlog.chaos.sim.search import Bounds, Goal, Search, Start, Violation
from quorumlog.raft import following
from quorumlog.raft.core import Core
from quorumlog.raft.log import RaftLog
from quorumlog.raft.quorum import VoteResult
from quorumlog.raft.types import Entry
from tests.raft.script import run_script

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("bounds", "goals"),
    [
        (Bounds(depth=6), set()),
        (Bounds(nodes=2, depth=8, start=Start.ELECTED, timeouts=0, compactions=1), {Goal.COMMIT}),
        (Bounds(depth=8, synced=True, timeouts=1, requests=0, failures=0), {Goal.COMMIT}),
        (Bounds(depth=6, start=Start.ELECTED, synced=True, timeouts=2, requests=0, failures=0), {Goal.SUCCESSOR}),
        (Bounds(depth=5, start=Start.LAGGING, timeouts=1, requests=0), {Goal.SNAPSHOT}),
        (
            Bounds(depth=30, start=Start.ELECTED, timeouts=0, requests=0, changes=1),
            {Goal.COMMIT, Goal.SUCCESSOR, Goal.CHANGE},
        ),
    ],
    ids=["elections", "two replicas", "first commit", "second leader", "snapshot", "change"],
)
def test_every_interleaving_of_few_steps_keeps_the_promises_and_tells_what_it_reached(
    bounds: Bounds, goals: set[Goal]
) -> None:
    one = Search(bounds)
    one.run()
    assert set(one.reached) == goals


def test_a_change_whose_joint_entry_alone_is_committed_does_not_count() -> None:
    joint = Search(Bounds(depth=4, start=Start.ELECTED, synced=True, timeouts=0, requests=0, failures=0, changes=1))
    joint.run()
    assert set(joint.reached) == {Goal.COMMIT}


def test_a_depth_that_was_broken_off_does_not_count_as_searched() -> None:
    whole = Search(Bounds(depth=4))
    whole.run()
    broken_off = Search(Bounds(depth=5, states=whole.states + 1))
    broken_off.run()
    assert broken_off.states > whole.states
    assert broken_off.depth == whole.depth == 4


@pytest.mark.sweep(quick=0)
def test_the_same_bounds_reach_the_same_states() -> None:
    first, second = Search(Bounds(nodes=3, depth=6)), Search(Bounds(nodes=3, depth=6))
    first.run()
    second.run()
    assert (first.states, first.transitions) == (second.states, second.transitions)


def test_two_leaders_in_a_term_are_found_and_the_way_there_replays(monkeypatch: pytest.MonkeyPatch) -> None:
    def one_vote_wins(configuration: object, votes: dict[int, bool]) -> VoteResult:
        return VoteResult.WON if any(votes.values()) else VoteResult.PENDING

    monkeypatch.setattr("quorumlog.raft.election.vote_result", one_vote_wins)
    with pytest.raises(Violation, match="two leaders in term 1") as found:
        Search(Bounds(nodes=3, depth=8)).run()
    transcript = run_script(found.value.script + "status\n----\n")
    assert transcript.count(" leader term=1") == 2


def test_a_matching_suffix_that_is_truncated_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """An old APPEND, come twice, takes back what was acknowledged (R5)."""
    take_over = following._take_over  # the step to break

    def truncating(core: Core, entries: tuple[Entry, ...]) -> None:
        if core.commit_index < entries[0].index <= core.log.last_index:
            core.truncate(entries[0].index)
        take_over(core, entries)

    monkeypatch.setattr(following, "_take_over", truncating)
    bounds = Bounds(nodes=2, depth=12, states=300_000, timeouts=0, requests=2, failures=1, start=Start.ELECTED)
    with pytest.raises(Violation, match="is committed, but durable on") as found:
        Search(bounds).run()
    transcript = run_script(found.value.script + "log\n----\n\nstatus 1\n----\n")
    assert "1 leader term=1" in transcript


def test_a_leader_that_lacks_what_is_committed_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftLog, "is_up_to_date", lambda *_: True)
    with pytest.raises(Violation, match="lacks the committed entry 1") as found:
        Search(Bounds(depth=6, start=Start.LAGGING, synced=True, timeouts=2, requests=0, failures=0)).run()
    assert "3 leader term=2" in run_script(found.value.script + "status 3\n----\n")


def test_a_snapshot_that_is_acknowledged_and_not_installed_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Core, "begin_behind", lambda *_: None)
    with pytest.raises(Violation) as found:
        Search(Bounds(depth=3, start=Start.LAGGING)).run()
    assert "1->3 SNAPSHOT term=1 at=1/1" in run_script(found.value.script)


def test_the_command_line_tells_how_far_it_went() -> None:
    said: list[str] = []
    assert search.main(["--start", "lagging", "--depth", "2", "--reach", "snapshot"], said.append) == Verdict.GREEN
    assert "states, all to depth 2," in "".join(said)
    assert "commit 0, successor 0, snapshot 2, change 0" in "".join(said), "delivered, or doubled"


def test_a_run_that_misses_what_it_is_to_reach_is_invalid() -> None:
    said: list[str] = []
    words = ["--start", "lagging", "--depth", "2", "--reach", "commit", "snapshot"]
    assert search.main(words, said.append) == Verdict.INVALID
    assert said[-1] == "INVALID: no commit within these bounds\n"
