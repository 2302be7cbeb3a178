"""The assignor against rules that can be read, and against all assignments of small groups."""

import itertools
import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.node.groups.assignor import assign
from quorumlog.node.groups.topics import TopicPartition

TOPICS = [bytes([letter]) * 16 for letter in b"xyz"]
Assignment = dict[str, tuple[TopicPartition, ...]]


@st.composite
def situations(
    draw: st.DrawFn, members_max: int = 6, partitions_max: int = 7
) -> tuple[dict[str, list[bytes]], dict[bytes, int], Assignment]:
    """Subscriptions, partitions, and an earlier assignment that need not fit them."""
    counts = {
        topic: draw(st.integers(1, partitions_max)) for topic in draw(st.sets(st.sampled_from(TOPICS), min_size=1))
    }
    members = [f"m{number}" for number in range(draw(st.integers(1, members_max)))]
    some = st.lists(st.sampled_from(TOPICS), min_size=1, unique=True)
    shared = draw(some)
    subscriptions = {member: shared if draw(st.booleans()) else draw(some) for member in members}
    current: dict[str, list[TopicPartition]] = {member: [] for member in [*members, "gone"]}
    for topic in TOPICS:
        for number in range(partitions_max):
            owner = draw(st.sampled_from([None, *current]))
            if owner is not None:
                current[owner].append(TopicPartition(topic, number))
    return subscriptions, counts, {member: tuple(partitions) for member, partitions in current.items()}


def loads(assignment: Assignment) -> list[int]:
    return [len(partitions) for partitions in assignment.values()]


def kept(before: Assignment, after: Assignment) -> int:
    return sum(len(set(before.get(member, ())) & set(partitions)) for member, partitions in after.items())


@given(situations())
def test_every_partition_goes_to_exactly_one_subscriber(
    situation: tuple[dict[str, list[bytes]], dict[bytes, int], Assignment],
) -> None:
    subscriptions, counts, current = situation
    after = assign(subscriptions, counts, current)
    assert after.keys() == subscriptions.keys()
    for member, partitions in after.items():
        assert {partition.topic_id for partition in partitions} <= set(subscriptions[member])
    subscribed = set(itertools.chain.from_iterable(subscriptions.values()))
    wanted = [
        TopicPartition(topic, number) for topic in counts if topic in subscribed for number in range(counts[topic])
    ]
    assert sorted(itertools.chain.from_iterable(after.values())) == sorted(wanted)


@given(situations())
def test_members_with_the_same_topics_get_an_even_share_of_each(situation) -> None:
    subscriptions, counts, current = situation
    after = assign(subscriptions, counts, current)
    for one, other in itertools.permutations(after, 2):
        if set(subscriptions[one]) == set(subscriptions[other]):
            assert len(after[one]) - len(after[other]) <= 1
            surplus = Counter(p.topic_id for p in after[one]) - Counter(p.topic_id for p in after[other])
            assert max(surplus.values(), default=0) <= 1


def most_that_can_stay(members: list[str], counts: dict[bytes, int], current: Assignment) -> int:
    """Try every even way to hand out the topics' remainders."""
    best = {(0,) * len(members): 0}
    for topic, count in counts.items():
        base, remainder = divmod(count, len(members))
        had = [sum(p.topic_id == topic and p.partition < count for p in current[member]) for member in members]
        before, best = best, {}
        for lucky in itertools.combinations(range(len(members)), remainder):
            stay = sum(min(one, base + (place in lucky)) for place, one in enumerate(had))
            for totals, stayed in before.items():
                grown = tuple(total + (place in lucky) for place, total in enumerate(totals))
                best[grown] = max(best.get(grown, 0), stayed + stay)
    return max(stayed for totals, stayed in best.items() if max(totals) - min(totals) <= 1)


@pytest.mark.slow
@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seeds", [range(300), range(300, 1500)])
def test_no_even_assignment_moves_fewer_partitions(seeds: range) -> None:
    for seed in seeds:
        rng = random.Random(seed)
        members = [f"m{number}" for number in range(rng.randint(2, 5))]
        counts = {bytes([number]): rng.randint(1, 8) for number in range(rng.randint(1, 7))}
        current = dict.fromkeys([*members, "gone"], ())
        weights = [rng.random() ** 2 for _ in current]
        for topic, count in counts.items():
            for number, owner in enumerate(rng.choices(list(current), weights, k=count)):
                current[owner] += (TopicPartition(topic, number),)
        after = assign(dict.fromkeys(members, counts), counts, current)
        assert max(loads(after)) - min(loads(after)) <= 1, seed
        assert kept(current, after) == most_that_can_stay(members, counts, current), seed


@given(situations(members_max=3, partitions_max=2))
def test_no_assignment_of_a_small_group_is_more_even(
    situation: tuple[dict[str, list[bytes]], dict[bytes, int], Assignment],
) -> None:
    subscriptions, counts, current = situation
    after = assign(subscriptions, counts, current)
    choices = [
        [member for member, topics in subscriptions.items() if topic in topics]
        for topic, count in counts.items()
        for _ in range(count)
    ]
    possible = itertools.product(*(choice for choice in choices if choice))
    best = min(sum(load * load for load in Counter(choice).values()) for choice in possible)
    assert sum(load * load for load in loads(after)) == best


@pytest.mark.slow
@given(situations(members_max=8))
def test_no_member_reaches_one_with_two_fewer_by_any_chain_of_moves(
    situation: tuple[dict[str, list[bytes]], dict[bytes, int], Assignment],
) -> None:
    subscriptions, counts, current = situation
    after = assign(subscriptions, counts, current)
    for source in after:
        reached = [source]
        for giver in reached:
            held = {partition.topic_id for partition in after[giver]}
            reached += [taker for taker in after if taker not in reached and held & set(subscriptions[taker])]
        assert min(len(after[member]) for member in reached) >= len(after[source]) - 1


@pytest.mark.slow
@given(situations())
def test_assigning_again_moves_nothing(situation: tuple[dict[str, list[bytes]], dict[bytes, int], Assignment]) -> None:
    subscriptions, counts, current = situation
    after = assign(subscriptions, counts, current)
    assert assign(subscriptions, counts, after) == after


@pytest.mark.slow
@given(situations())
def test_the_order_in_which_things_are_told_does_not_matter(
    situation: tuple[dict[str, list[bytes]], dict[bytes, int], Assignment],
) -> None:
    subscriptions, counts, current = situation
    mirrored = assign(
        {member: list(reversed(topics)) for member, topics in reversed(subscriptions.items())},
        dict(reversed(counts.items())),
        {member: tuple(reversed(partitions)) for member, partitions in reversed(current.items())},
    )
    assert mirrored == assign(subscriptions, counts, current)


def test_a_chain_of_moves_is_found_across_subscriptions() -> None:
    x, y, z = TOPICS
    # `a` can give only x, to `b`; `b` can give only y, to `c`.
    after = assign({"a": [x], "b": [x, y], "c": [y, z]}, {x: 3, y: 3}, {"a": (), "b": (), "c": ()})
    assert sorted(loads(after)) == [2, 2, 2]
    grown = assign(
        {"a": [x], "b": [x, y], "c": [y]}, {x: 4, y: 2}, {"a": tuple(TopicPartition(x, n) for n in range(4))}
    )
    assert grown["a"] == tuple(TopicPartition(x, n) for n in (0, 1))
    assert grown["b"] == (TopicPartition(x, 2), TopicPartition(x, 3))
    assert len(grown["c"]) == 2


class Counted(str):
    """A member id that counts how often any of them is looked up."""

    lookups = 0

    def __hash__(self) -> int:
        Counted.lookups += 1
        return super().__hash__()


def test_to_find_a_group_even_looks_at_each_subscription_a_few_times_and_not_once_per_member() -> None:
    topics = [bytes([number]) * 16 for number in range(20)]
    subscriptions: dict[str, list[bytes]] = {Counted(f"m{number:03}"): topics for number in range(200)}
    counts = dict.fromkeys(topics, 11)
    before = assign(subscriptions, counts, {})
    Counted.lookups = 0
    assert assign(subscriptions, counts, before) == before
    assert Counted.lookups < 10 * len(subscriptions) * len(topics)


@pytest.mark.parametrize("topic", [b"deleted", b"small"])
def test_a_member_that_can_be_given_nothing_does_not_make_the_others_dearer(topic: bytes) -> None:
    topics = [bytes([number]) * 16 for number in range(20)]
    counts = dict.fromkeys(topics, 20) | {b"small": 1}

    def lookups_to_grow(others: dict[str, list[bytes]]) -> int:
        few: dict[str, list[bytes]] = {Counted(f"m{number:03}"): topics for number in range(50)}
        more: dict[str, list[bytes]] = {Counted(f"n{number:03}"): topics for number in range(50)}
        before = assign(few | others, counts, {})
        Counted.lookups = 0
        after = assign(few | more | others, counts, before)
        assert {len(after[member]) for member in few | more} == {4}
        return Counted.lookups

    idle: dict[str, list[bytes]] = {Counted("reader"): [topic], Counted("spare"): [topic]}
    assert lookups_to_grow(idle) < 2 * lookups_to_grow({})


def test_to_hand_partitions_over_costs_in_proportion_to_their_number() -> None:
    """All of it happens on the node's loop: what takes a second costs the coordinator its leadership."""

    def lookups_to_share(count: int) -> int:
        x, first, second = TOPICS[0], Counted("first"), Counted("second")
        before = assign({first: [x]}, {x: count}, {})
        Counted.lookups = 0
        assign({first: [x], second: [x]}, {x: count}, before)
        return Counted.lookups

    assert lookups_to_share(1000) < 11 * lookups_to_share(100)


def test_a_hundred_members_share_a_thousand_partitions_after_one_had_them_all() -> None:
    x = TOPICS[0]
    everything = {"m0": tuple(TopicPartition(x, number) for number in range(1000))}
    after = assign({f"m{number}": [x] for number in range(100)}, {x: 1000}, everything)
    assert set(loads(after)) == {10}
    assert kept(everything, after) == 10
