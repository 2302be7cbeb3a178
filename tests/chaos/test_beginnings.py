"""The client's own consumers, which commit in the background: where the next one may begin, and where it may not."""

from typing import Any

import pytest

from quorumlog.chaos.history.values import value_of
from quorumlog.chaos.judge import judge_history
from tests.chaos.model import Play, Process, World, batches
from tests.chaos.model_groups import Group, expulsions

pytestmark = pytest.mark.slow

GROUP = "users"


class Consumer:
    """One consumer: it reads on, is done with what it was given when it asks for more, and commits that now and then.

    Expelled, it goes on until it hears of it; killed, it leaves what it has in its hands to others.
    """

    def __init__(self, world: World, group: Group, name: str) -> None:
        self.world, self.group, self.name = world, group, name
        self.process = Process(world, name)
        self.since: dict[str, int] = {}
        self.generation = 0
        self.handed: dict[str, int] = {}
        self.done: dict[str, int] = {}
        self.committed: dict[str, int] = {}

    def live(self) -> Play:
        world, group, rng = self.world, self.group, self.world.rng
        group.change([*group.members, self.name])
        while world.now < world.end:
            yield world.soon()
            if rng.random() < 0.01:
                return
            owned = group.owned(self.name)
            gone = [tp for tp, since in self.since.items() if owned.get(tp) != since or self._is_wanted_back(tp)]
            fresh = [tp for tp in owned if tp not in self.since and not self._is_wanted_back(tp)]
            if gone and (self.name in group.members or rng.random() < 0.3):
                self._give_back(gone)
            elif self.name not in group.members and not gone:
                group.change([*group.members, self.name])
            elif fresh:
                self.generation = group.generation
                told = {tp: (owned[tp], group.offsets.get(tp, (0, ""))[0]) for tp in fresh}
                if rng.random() < 0.2:
                    yield 20 * world.soon()  # it hears late, and may have been expelled meanwhile
                self._take(told)
            elif self.since and rng.random() < 0.2:
                yield from self._commit()
            elif self.since:
                yield from self._poll()

    def _is_wanted_back(self, tp: str) -> bool:
        return self.group.target.get(tp) != self.name

    def _take(self, told: dict[str, tuple[int, int]]) -> None:
        begins = {tp: begin for tp, (_, begin) in told.items()}
        self.since |= {tp: since for tp, (since, _) in told.items()}
        for positions in (self.handed, self.done, self.committed):
            positions.update(begins)
        self._tell("assign", list(told), begins=begins)

    def _give_back(self, tps: list[str]) -> None:
        """What is in its hands it is not done with."""
        self._commit_in_background()
        self._tell("revoke", tps)
        for tp in tps:
            if self.group.owners.get(tp) == (self.name, self.since.pop(tp)):
                del self.group.owners[tp]
        self.group.give()

    def _tell(self, what: str, tps: list[str], **more: Any) -> None:
        self.process.tell(what, group=GROUP, member=self.name, gen=self.world.now, tps=tps, **more)

    def _commit_in_background(self) -> bool:
        news = {tp: (self.done[tp], "") for tp in self.since if self.done[tp] != self.committed[tp]}
        taken = self.group.commit(self.name, self.generation, news)
        if taken:
            self.committed |= {tp: offset for tp, (offset, _) in news.items()}
        return taken

    def _poll(self) -> Play:
        self.process.invoke("poll", group=GROUP, member=self.name)
        self.done |= self.handed
        if self.world.rng.random() < 0.5:
            self._commit_in_background()
        yield self.world.soon()
        tp = self.world.rng.choice(sorted(self.since))
        rows, begin = self.world.partitions[tp].rows, self.handed[tp]
        records = [[tp, offset, rows[offset].value] for offset in range(begin, min(len(rows), begin + 3))]
        if not records:
            self.process.fail()
            return
        self.handed[tp] += len(records)
        self.process.ok(gen=self.world.now, tps=[tp], recs=records)

    def _commit(self) -> Play:
        """It says that it is done also where there was nothing left to ask for."""
        offsets = {tp: [self.handed[tp], f"{self.name} {self.world.now}"] for tp in self.since}
        self.process.invoke("commit", group=GROUP, member=self.name, gen=self.world.now, offsets=offsets)
        self.done |= self.handed
        yield self.world.soon()
        taken = self._commit_in_background()
        yield self.world.soon()
        if taken:
            self.process.ok()
        else:
            self.process.info()


def consumers(world: World, group: Group, name: str) -> Play:
    """One after the other."""
    number = 0
    while world.now < world.end:
        number += 1
        yield from Consumer(world, group, f"{name}/{number}").live()


def lawful(seed: int) -> World:
    world = World(seed)
    world.run |= {"groups": {}, "retention": {}}
    group = Group(GROUP, ["t/0", "t/1"])
    for name in ("one", "two"):
        world.spawn(batches(world, f"batches-{name}"))
        world.spawn(consumers(world, group, name))
    world.spawn(expulsions(world, group))
    world.play()
    return world


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("part", range(10))
def test_consumers_that_commit_in_the_background_raise_no_alarm(part: int) -> None:
    for seed in range(part, 200, 10):
        verdict = judge_history(lawful(seed).history())
        assert not verdict.anomalies, f"seed {seed}: {verdict.to_text()}"


class Story:
    """Four records, and consumers that have them in their hands one after the other."""

    def __init__(self) -> None:
        self.world = World(1)
        self.world.run["groups"] = {}
        self.values = [value_of("t/0", "writer", 1, place, 4) for place in (1, 2, 3, 4)]
        asked = {"tp": "t/0", "vals": self.values, "acks": "all", "batch": True}
        self.do(Process(self.world, "writer"), "produce", asked, {"base_offset": 0, "term": 1})

    def do(self, process: Process, function: str, asked: dict[str, Any], told: dict[str, Any]) -> None:
        process.invoke(function, **asked)
        self.world.now += 1
        process.ok(**told)
        self.world.now += 1

    def consume(self, name: str, begin: int, end: int, *, commits: bool) -> None:
        process = Process(self.world, name)
        whose = {"group": GROUP, "member": name}
        told = {"gen": self.world.now, "tps": ["t/0"]}
        process.tell("assign", **whose, **told, begins={"t/0": begin})
        records = [["t/0", offset, self.values[offset]] for offset in range(begin, end)]
        self.do(process, "poll", whose, told | {"recs": records})
        if commits:
            self.do(process, "commit", whose | {"gen": told["gen"], "offsets": {"t/0": [end, name]}}, {})


@pytest.mark.parametrize(
    ("commits", "begin", "codes"), [(True, 3, set()), (True, 0, {"K28"}), (False, 0, set()), (False, 3, {"K31"})]
)
def test_the_next_consumer_begins_where_the_one_before_was_done(commits: bool, begin: int, codes: set[str]) -> None:
    story = Story()
    story.consume("killed", 0, 3, commits=commits)
    story.consume("next", begin, 4, commits=True)
    assert judge_history(story.world.history()).counts.keys() == codes


@pytest.mark.parametrize(("resumed", "begin", "codes"), [(2, 0, set()), (3, 0, {"K31"}), (2, 2, {"K31"})])
def test_only_the_consumer_that_is_processing_records_may_continue_after_them(resumed, begin, codes):
    story = Story()
    story.consume("paused", 0, 2, commits=False)
    process, whose = Process(story.world, "callbacks"), {"group": GROUP, "member": "paused", "tps": ["t/0"]}
    for what, more in (("revoke", {}), ("assign", {"begins": {"t/0": resumed}}), ("revoke", {})):
        process.tell(what, **whose, gen=story.world.now, **more)
        story.world.now += 1
    story.consume("next", begin, 4, commits=True)
    assert judge_history(story.world.history()).counts.keys() == codes
