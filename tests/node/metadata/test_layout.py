"""Moving replicas that exist: apart first, even second, and no more moves than it takes."""

from collections import Counter
from itertools import pairwise
from unittest.mock import Mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quorumlog.node.metadata.placing.layout import Layout
from quorumlog.node.metadata.placing.placement import PlacementNode, crowding

Sets = list[list[int]]
TOPICS = st.integers(1, 6)


@st.composite
def layouts(draw: st.DrawFn, *, hosts: bool) -> tuple[list[PlacementNode], Sets]:
    """Nodes, perhaps several on a host, and partitions placed on them anyhow."""
    count = draw(st.integers(1, 7))
    names = st.sampled_from(["", "a", "b", "c"]) if hosts else st.just("")
    nodes = [PlacementNode(number, draw(names)) for number in range(1, count + 1)]
    replicas = st.lists(st.integers(1, count), min_size=1, max_size=min(3, count), unique=True)
    return nodes, draw(st.lists(replicas, max_size=20))


def one_topic(nodes: list[PlacementNode], sets: Sets) -> Layout:
    return Layout(nodes, [("orders", chosen) for chosen in sets])


def loads(nodes: list[PlacementNode], sets: Sets) -> list[int]:
    counts = Counter(node_id for chosen in sets for node_id in chosen)
    return [counts[node.node_id] for node in nodes]


def moves(before: Sets, after: Sets) -> int:
    return sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))


def crowded(nodes: list[PlacementNode], chosen: list[int]) -> int:
    hosts = Counter(next(node.host_key for node in nodes if node.node_id == one) for one in chosen)
    return sum(count * (count - 1) // 2 for count in hosts.values())


def evened(nodes: list[PlacementNode], sets: Sets, topics: int = 1, steps_max: int | None = None) -> Sets:
    """The partitions are dealt to the topics in turn."""
    layout = Layout(nodes, [(str(number % topics), chosen) for number, chosen in enumerate(sets)])
    layout.even(range(len(sets)), steps_max)
    return layout.sets


@given(layouts(hosts=False))
def test_equal_nodes_end_even_after_as_few_moves_as_there_can_be(drawn: tuple[list[PlacementNode], Sets]) -> None:
    nodes, before = drawn
    after = evened(nodes, before)
    assert max(loads(nodes, after)) - min(loads(nodes, after)) <= 1
    floor, rest = divmod(sum(loads(nodes, before)), len(nodes))
    too_much = sum(max(0, load - floor - (rest > 0)) for load in loads(nodes, before))
    too_little = sum(max(0, floor - load) for load in loads(nodes, before))
    assert moves(before, after) == max(too_much, too_little)


@given(layouts(hosts=False), TOPICS)
def test_each_topic_ends_even_and_so_do_all_together(drawn: tuple[list[PlacementNode], Sets], topics: int) -> None:
    nodes, before = drawn
    after = evened(nodes, before, topics)
    for some in (after, *(after[topic::topics] for topic in range(topics))):
        assert max(loads(nodes, some)) - min(loads(nodes, some)) <= 1


@given(layouts(hosts=True), TOPICS)
def test_evening_out_keeps_the_number_of_replicas_and_ends_apart(
    drawn: tuple[list[PlacementNode], Sets], topics: int
) -> None:
    nodes, before = drawn
    after = evened(nodes, before, topics)
    hosts = len({node.host_key for node in nodes})
    for old, new in zip(before, after, strict=True):
        assert len(set(new)) == len(new) == len(old)
        if len(new) <= hosts:
            assert crowded(nodes, new) == 0, "there was a host for each"


@given(layouts(hosts=True), TOPICS)
def test_what_is_even_is_left_alone(drawn: tuple[list[PlacementNode], Sets], topics: int) -> None:
    nodes, before = drawn
    once = evened(nodes, before, topics)
    assert evened(nodes, once, topics) == once


def in_slices(nodes: list[PlacementNode], sets: Sets, topics: int, steps_max: int) -> list[Sets]:
    """All that the sets go through when a few steps are planned at a time, each time anew."""
    stages = [sets]
    while (after := evened(nodes, stages[-1], topics, steps_max)) != stages[-1]:
        assert after not in stages, "it goes round in circles"
        stages.append(after)
    return stages


@given(layouts(hosts=True), TOPICS, st.integers(1, 3))
@example(
    (
        [PlacementNode(number, host) for number, host in enumerate("acdbb", start=1)],
        [[2, 4], [4, 5], [1, 3, 5], [5, 3, 4], [2, 1], [1, 3, 4]],
    ),
    1,
    1,
)
def test_evening_out_a_few_steps_at_a_time_comes_to_an_end(
    drawn: tuple[list[PlacementNode], Sets], topics: int, steps_max: int
) -> None:
    nodes, before = drawn
    stages = in_slices(nodes, before, topics, steps_max)
    assert evened(nodes, stages[-1], topics) == stages[-1], "nothing is left to do"
    assert all(moves(*pair) <= steps_max for pair in pairwise(stages))


@pytest.mark.slow
@given(layouts(hosts=False))
def test_one_step_at_a_time_copies_no_more_than_all_at_once(drawn: tuple[list[PlacementNode], Sets]) -> None:
    nodes, before = drawn
    copies = sum(moves(*pair) for pair in pairwise(in_slices(nodes, before, 1, 1)))
    assert copies == moves(before, evened(nodes, before))


@pytest.mark.slow
@given(layouts(hosts=False), TOPICS)
def test_preferred_leaders_end_as_even_as_the_replicas_allow(
    drawn: tuple[list[PlacementNode], Sets], topics: int
) -> None:
    nodes, before = drawn
    after = evened(nodes, before, topics)
    total = Counter(chosen[0] for chosen in after)
    for number, (leader, *others) in enumerate(after):
        own = Counter(chosen[0] for chosen in after[number % topics :: topics])
        for other in others:
            assert own[leader] <= own[other] + 1, "one more exchange would even the topic out"
            assert own[leader] <= own[other] or total[leader] <= total[other] + 1, "or the whole"


@given(layouts(hosts=True), st.data())
def test_an_emptied_node_ends_with_nothing_where_others_have_room(
    drawn: tuple[list[PlacementNode], Sets], data: st.DataObject
) -> None:
    nodes, before = drawn
    emptied = data.draw(st.sampled_from(nodes)).node_id
    layout = one_topic([PlacementNode(one.node_id, one.host, fit=one.node_id != emptied) for one in nodes], before)
    for number, chosen in enumerate(before):
        if emptied in chosen:
            room = len(chosen) < len(nodes)
            assert layout.evict(number, emptied) == room
    for old, new in zip(before, layout.sets, strict=True):
        assert len(new) == len(old)
        assert emptied not in new or len(old) == len(nodes)
        assert len(set(new) - set(old)) == (emptied in old and emptied not in new), "only what was on it moves"
        if old[0] != emptied:
            assert new[0] == old[0], "a preferred leader that stays stays one"


def test_a_topic_of_an_emptied_node_is_shared_out_although_one_node_has_least_of_all() -> None:
    nodes = [PlacementNode(1, fit=False), PlacementNode(2), PlacementNode(3)]
    layout = Layout(nodes, [("orders", [1])] * 4 + [("clicks", [2])] * 4)
    for number in range(4):
        layout.evict(number, 1)
    assert loads(nodes, layout.sets[:4]) == [0, 2, 2]


def test_the_last_missing_replica_goes_where_least_is_and_never_beside_another_on_a_host() -> None:
    nodes = [PlacementNode(1, "a"), PlacementNode(2, "a"), PlacementNode(3, "b"), PlacementNode(4, "c", fit=False)]
    layout = one_topic(nodes, [[1], [3], [3]])
    assert layout.add(0)
    assert layout.sets[0] == [1, 3], "node 2 has nothing, but is on the same host; node 4 takes nothing"
    assert layout.add(0, barred=[])
    assert layout.sets[0] == [1, 3, 2]
    assert not layout.add(0)


def test_a_barred_node_is_passed_over() -> None:
    layout = one_topic([PlacementNode(1), PlacementNode(2), PlacementNode(3)], [[1]])
    assert layout.add(0, barred=[2])
    assert layout.sets == [[1, 3]]


def test_the_replica_that_leads_least_leads_when_the_preferred_leader_goes() -> None:
    layout = one_topic([PlacementNode(1), PlacementNode(2), PlacementNode(3)], [[1, 2, 3], [2, 3]])
    layout.drop(0, 1)
    assert layout.sets[0] == [3, 2]


def test_a_replica_that_its_rack_holds_back_is_not_looked_at_again_for_each_one_that_moves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looks = Mock(wraps=crowding)
    monkeypatch.setattr("quorumlog.node.metadata.placing.layout.crowding", looks)
    nodes = [PlacementNode(number, rack=rack) for number, rack in enumerate("abca", start=1)]
    partitions = 100
    assert loads(nodes, evened(nodes, [[1, 2, 3]] * partitions)) == [50, 100, 100, 50]
    assert looks.call_count < 20 * partitions, "the node does nothing else meanwhile"
