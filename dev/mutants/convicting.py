"""`python -m dev.mutants.convicting`: runs of real processes convict broken builds and acquit the sound one.

For each class one mutant is run under schedules that lead where its bug shows. A schedule knows the bug, but the judge
does not: it sees what clients were told, and has to name an anomaly of the class. The sound build then runs the same
schedules with the same seeds and has to pass.
"""

import argparse
import json
import random
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path
from typing import Any, Final

from dev.mutants.catalogue import PATCHES, read_mutant
from dev.mutants.detecting import copy_tree, environment_of
from dev.mutants.patch import apply
from quorumlog.chaos.run import schedule
from quorumlog.chaos.run.schedule import Planned

ENOUGH: Final = 0.9
"""Of its seeds, so many have to convict a mutant."""

WITH_QUICK_ELECTIONS: Final = (
    "import runpy; from quorumlog.chaos.run.setup import SETTINGS; SETTINGS['tick_seconds'] = 0.05; "
    "runpy.run_module('quorumlog', run_name='__main__')"
)
"""`python -m quorumlog`, with the election timeout that the schedules below are timed for."""

Story = Callable[[random.Random], Iterator[Planned]]


@dataclass(frozen=True, slots=True)
class Charge:
    """What a mutant is accused of: `codes` are the anomalies of its class, `story` draws faults that bring it out."""

    mutant: str
    codes: tuple[str, ...]
    story: Story
    seconds: float
    nodes: int = 3
    workloads: str = "log"


def _fault(at: float, kind: str, seconds: float, **parameters: Any) -> Planned:
    return Planned(round(at, 3), kind, parameters, seconds)


def _alone(node: int) -> dict[str, Any]:
    """The parameters that cut a node of three off from both others."""
    others = [other for other in (1, 2, 3) if other != node]
    ways = [[node, other] for other in others] + [[other, node] for other in others]
    return {"ways": sorted(ways), "afterwards": "resume"}


def forgotten_votes(rng: random.Random) -> Iterator[Planned]:
    """A voter elects one node, loses its power before its vote is on the disk, and elects another one in that term."""
    for begin in (3.0, 15.0, 27.0):
        voter, first, second = rng.sample((1, 2, 3), 3)
        yield _fault(begin, "slow_sync", 3.4, node=voter, delay_seconds=5.0)
        yield _fault(begin + 0.3, "isolate", 3.2, **_alone(second))
        yield _fault(begin + 3.1, "isolate", 5.0, **_alone(first))
        yield _fault(begin + 3.2, "power_cut", 0.3, node=voter, seed=rng.getrandbits(32))


def unsynced_acks(rng: random.Random) -> Iterator[Planned]:
    """The power of a busy disk goes."""
    for begin in (3.0, 11.0, 19.0):
        yield _fault(begin, "power_cut_all", 0.3, nodes=[1], busy_seconds=1.0, seed=rng.getrandbits(32))


def retries_after_kills(rng: random.Random) -> Iterator[Planned]:
    """A leader is killed whose followers have what it had not acknowledged yet, and clients come back before the next
    one has committed that. Slow links give them the time; slow disks would hold the election up until they are fast.
    """
    ways = [list(way) for way in permutations((1, 2, 3), 2)]
    for begin in range(3, 40, 8):
        yield _fault(begin, "delay", 4.5, ways=ways, delay_seconds=0.2, jitter_seconds=0.0)
        yield _fault(begin + 1.2, "kill", 3.0, leader_of=["orders", rng.randrange(4)])


def cut_journals(rng: random.Random) -> Iterator[Planned]:
    """A node loses the end of its journal, and votes with the one that was cut off before. The sound build waits for
    the third one instead, which comes back after twenty seconds without service.
    """
    damaged, late, holder = rng.sample((1, 2, 3), 3)
    yield _fault(3.0, "isolate", 4.2, **_alone(late))
    yield _fault(7.0, "kill", 5.0, node=holder)
    yield _fault(7.0, "truncate", 0.3, node=damaged, seed=rng.getrandbits(32), files="journal")


def members_on_the_move(rng: random.Random) -> Iterator[Planned]:
    """Members come and go by themselves, and commit what they have given back; a coordinator is lost in between."""
    yield _fault(12.0, "kill", 5.0, node=rng.randint(1, 3))


def one_pause(rng: random.Random) -> Iterator[Planned]:
    """The workload alone brings these bugs out, but a run without a fault is invalid."""
    yield _fault(rng.uniform(3.0, 30.0), "pause", 1.0, node=1)


def lost_leaders(rng: random.Random) -> Iterator[Planned]:
    """Sends wait for an election, while another leader takes acks and commits."""
    for number, node in enumerate(rng.sample((1, 2, 3), 3)):
        yield _fault(10.0 + 11 * number, "isolate", 4.0, **_alone(node))


CHARGES: Final = {
    "R1": Charge("R1_answers_before_sync", ("K1", "K3", "K13", "K16"), forgotten_votes, 40.0),
    "R2": Charge("R2_leader_counts_itself_early", ("K1", "K12"), unsynced_acks, 26.0, nodes=1),
    "L1": Charge("L1_tail_not_replayed", ("K2", "K17"), retries_after_kills, 44.0),
    # With its own watermark alone ignored a node loses no record here: its peers turn it away.
    "D2": Charge("D2_both_watermarks_ignored", ("K1", "K12"), cut_journals, 65.0),
    "L10": Charge("L10_zombie_commits", ("K28", "K29"), members_on_the_move, 30.0, workloads="groups"),
    "D11": Charge("D11_backup_aborts_acked_work", ("M3",), one_pause, 35.0, nodes=1, workloads="mixed"),
    "Q7": Charge("Q7_deletion_drops_dead_letters", ("M1",), one_pause, 35.0, nodes=1, workloads="mixed"),
    "A1": Charge("A1_done_before_sends_are_stored", ("P1",), lost_leaders, 45.0, workloads="pipeline"),
}


def run(copy: Path, folder: Path, charge: Charge, seed: int) -> dict[str, Any]:
    """Run the build in `copy`; the verdict as JSON, or only `verdict` with the last words of a run that broke off."""
    folder.mkdir(parents=True)
    plan = sorted(charge.story(random.Random(seed)), key=lambda one: one.at_seconds)
    schedule.save(plan, folder / "plan.json")
    command = [
        *(sys.executable, "-c", WITH_QUICK_ELECTIONS, "chaos", "run", "--schedule", str(folder / "plan.json")),
        *("--nodes", str(charge.nodes), "--seconds", str(charge.seconds), "--workloads", charge.workloads),
        *("--seed", str(seed), "--directory", str(folder / "run"), "--output", "json"),
    ]
    done = subprocess.run(command, cwd=copy, env=environment_of(copy), capture_output=True, text=True, check=False)
    try:
        told: dict[str, Any] = json.loads(done.stdout)
    except ValueError:
        told = {"verdict": f"broke off: {done.stderr.strip().splitlines()[-1:]}", "counts": {}}
    return told


def accuse(charge: Charge, sound: Path, folder: Path, seeds: range, at_once: int) -> tuple[str, bool]:
    """Run mutant and sound build under all seeds; the cells of the table, and whether both are as they should be."""
    broken = folder / "broken"
    copy_tree(broken, sound)
    apply(read_mutant(PATCHES / f"{charge.mutant}.patch").text, broken)
    with ThreadPoolExecutor(at_once) as pool:
        accused = list(pool.map(lambda seed: run(broken, folder / f"broken-{seed}", charge, seed), seeds))
        others = list(pool.map(lambda seed: run(sound, folder / f"sound-{seed}", charge, seed), seeds))
    found = [set(one["counts"]) & set(charge.codes) for one in accused]
    codes = Counter(code for one in found for code in one)
    outcomes = Counter(str(one["verdict"]) for one in others)
    convicted = sum(map(bool, found))
    by = ", ".join(f"{code} ({count})" for code, count in sorted(codes.items()))
    acquitted = ", ".join(f"{count} {outcome}" for outcome, count in outcomes.items())
    well = convicted >= ENOUGH * len(seeds) and set(outcomes) == {"passed"}
    return f"{convicted} of {len(seeds)} | {by} | {acquitted}", well


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m dev.mutants.convicting", description=__doc__)
    parser.add_argument("only", nargs="*", metavar="CLASS", help=f"of {', '.join(CHARGES)} (default: all)")
    parser.add_argument("--seeds", type=int, default=10, metavar="N", help="per class (default: %(default)s)")
    parser.add_argument("--first", type=int, default=1, metavar="K", help="the first seed (default: %(default)s)")
    parser.add_argument("--at-once", type=int, default=1, metavar="N", help="runs (default: %(default)s)")
    parser.add_argument("--directory", type=Path, help="a new folder that keeps all runs (default: a temporary one)")
    options = parser.parse_args(words)
    if unknown := set(options.only) - set(CHARGES):
        parser.error(f"no schedule brings out {', '.join(sorted(unknown))}: there are {', '.join(CHARGES)}")
    seeds = range(options.first, options.first + options.seeds)
    all_well = True
    with tempfile.TemporaryDirectory(prefix="quorumlog-convicting-") as temporary:
        folder = options.directory or Path(temporary)
        copy_tree(folder / "sound")
        print("| class | mutant | convicted | by | sound build |\n|---|---|---|---|---|", flush=True)
        for bug_class in options.only or CHARGES:
            charge = CHARGES[bug_class]
            cells, well = accuse(charge, folder / "sound", folder / bug_class, seeds, options.at_once)
            print(f"| {bug_class} | {charge.mutant} | {cells} |", flush=True)
            all_well &= well
    return int(not all_well)


if __name__ == "__main__":
    sys.exit(main())
