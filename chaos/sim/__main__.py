"""`python -m quorumlog.chaos.sim`: simulate clusters, seed by seed."""

import argparse
import gc
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import SystemRandom

from quorumlog.chaos.sim import wall
from quorumlog.chaos.sim.bystanders.faults import FAULTS
from quorumlog.chaos.sim.cluster.failures import SimulationFailed, Verdict, verdict_of
from quorumlog.chaos.sim.cluster.swarm import SECONDS, Swarm
from quorumlog.chaos.sim.faults import schedule
from quorumlog.chaos.sim.many import measure
from quorumlog.chaos.sim.record import Record
from quorumlog.chaos.sim.seeds import PROCESSES, Job, perform, perform_all
from quorumlog.chaos.sim.shrink import shrink
from quorumlog.chaos.sim.tally import Outcome, Tally
from quorumlog.common.units import parse_duration

STORIES_MAX = 3


def arguments(words: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m quorumlog.chaos.sim",
        description="Whole clusters under virtual time and faults drawn from seeds.",
        epilog="Exit codes: 0 green, 3 crash, 4 liveness, 5 correctness, 6 invalid (too little happened).",
    )
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="how many (default: %(default)s)")
    parser.add_argument("--first", type=int, metavar="K", help="the first seed (default: drawn, and printed)")
    parser.add_argument("--seed", type=int, metavar="S", help="this seed alone, in this process")
    parser.add_argument("--nodes", type=int, default=0, metavar="N", help="nodes (default: each seed draws its own)")
    parser.add_argument(
        "--seconds", type=parse_duration, default=SECONDS, help="of faults, simulated (default: %(default)g)"
    )
    parser.add_argument("--only", metavar="A,B,...", help="with --seed: these faults of its schedule alone, or none")
    parser.add_argument("--shrink", action="store_true", help="with --seed: look for the shortest schedule that fails")
    parser.add_argument(
        "--record", type=Path, metavar="FILE", help="append outcomes there, and skip what is green there"
    )
    parser.add_argument("--processes", type=int, default=PROCESSES, help="at once (default: %(default)s)")
    parser.add_argument(
        "--many", type=_size, metavar="NODES,GROUPS", help="instead: each node's cost, idle and after a node's death"
    )
    parser.add_argument(
        "--bystanders",
        nargs="?",
        const="",
        choices=["", *FAULTS],
        metavar="FAULT",
        help=f"only the bystander check, beside each seed's own fault or one of {', '.join(FAULTS)}",
    )
    parser.add_argument("--keep-going", action="store_true", help="run all seeds whatever happens")
    options = parser.parse_args(words)
    if options.record is not None and (options.nodes or options.seconds != SECONDS or options.bystanders is not None):
        parser.error("--record keeps whole seeds only: leave --nodes, --seconds and --bystanders out")
    return options


def main(words: Sequence[str] | None = None) -> int:
    """Run what was asked for. Returns the exit code."""
    options = arguments(words)
    if options.many is not None:
        return costs(*options.many)
    if options.seed is not None:
        return one(options)
    return many(options)


def _size(text: str) -> tuple[int, int]:
    nodes, _, groups = text.partition(",")
    if not (nodes.isdecimal() and groups.isdecimal() and int(nodes) >= 3 and int(groups) >= 1):
        raise argparse.ArgumentTypeError("give at least 3 nodes and 1 group, as in 10,1000")
    return int(nodes), int(groups)


def costs(nodes: int, groups: int) -> int:
    """Show what a cluster of this size costs each node."""
    gc.disable()  # each collection would search the objects of all nodes
    try:
        measure(nodes, groups, lambda line: print(line, flush=True))
    except SimulationFailed as error:
        print(error)
        return verdict_of(error)
    return Verdict.GREEN


def one(options: argparse.Namespace) -> int:
    """One seed in this process."""
    strokes = None
    if options.only is not None:
        strokes = () if options.only == "none" else tuple(int(number) for number in options.only.split(","))
    job = Job(options.seed, options.nodes, options.seconds, strokes, options.bystanders)
    print(f"seed {job.seed}", flush=True)
    outcome = perform(job)
    tally = Tally()
    tally.add(outcome)
    if outcome.verdict is not Verdict.GREEN:
        tell(outcome)
        if options.shrink and not outcome.counts.get("bystander_checks"):
            shorten(job, outcome.verdict)
    print(f"trace {outcome.trace}")
    print(tally.last_line())
    print(f"seed {job.seed}")
    return outcome.verdict


def shorten(job: Job, verdict: Verdict) -> None:
    """Print the shortest schedule that fails in the same class."""
    swarm = Swarm(job.seed, job.nodes, job.seconds)
    drawn = schedule.draw(swarm.rng, swarm.seconds, swarm.kinds_share)
    tried = 0

    def fails(strokes: Sequence[int]) -> bool:
        nonlocal tried
        tried += 1
        failed = perform(job._replace(strokes=tuple(strokes))).verdict is verdict
        print(f"shrink: {len(strokes)} faults {'still fail' if failed else 'are too few'}", file=sys.stderr)
        return failed

    numbers = [stroke.number for stroke in drawn] if job.strokes is None else list(job.strokes)
    left = shrink(numbers, fails)
    print(f"{len(left)} of {len(numbers)} faults are enough, after {tried} runs:")
    for stroke in drawn:
        if stroke.number in left:
            print(f"  {stroke.number:3d}  at {stroke.at:7.3f} s  {stroke.kind}")
    tell(perform(job._replace(strokes=tuple(left))))


def many(options: argparse.Namespace) -> int:
    """Many seeds in two processes."""
    first = SystemRandom().randrange(1 << 40) if options.first is None else options.first
    last = first + options.seeds - 1
    record = Record(options.record, Path(__file__).resolve().parents[2]) if options.record is not None else None
    done = record.green_seeds() if record is not None else set()
    print(f"seeds {first} to {last}" + (f", {len(done)} are green already" if done else ""), flush=True)
    began = wall.seconds()
    unfinished: set[int] = set()

    def jobs() -> Iterator[Job]:
        nonlocal last
        for seed in range(first, last + 1):
            last = seed
            if seed not in done:
                unfinished.add(seed)
                yield Job(seed, options.nodes, options.seconds, bystanders=options.bystanders)

    tally = Tally()
    for outcome in perform_all(jobs(), options.processes):
        unfinished.remove(outcome.seed)
        tally.add(outcome)
        if record is not None:
            record.add(outcome)
        if outcome.verdict is not Verdict.GREEN and tally.violations <= STORIES_MAX:
            tell(outcome)
        elif outcome.verdict is not Verdict.GREEN:
            print(f"seed {outcome.seed} failed: {outcome.message}\nagain: {outcome.command}", flush=True)
        if tally.failures and not options.keep_going:
            break
    passed = wall.seconds() - began
    verdict = tally.verdict
    if record is not None:
        whole = record.tally()
        print(f"green on this code so far: seeds {len(record.green_seeds())}; with counts: {whole.last_line()}")
        verdict = whole.verdict if verdict is Verdict.GREEN else verdict
    pace = tally.simulated_seconds / 3600 / (passed / 60)
    rate = tally.simulated_seconds / max(tally.cpu_seconds, 1e-9)
    print(f"{pace:.2f} simulated hours per minute in {options.processes} processes, {rate:.0f} s per processor second")
    without = f" without {sorted(unfinished)}" if unfinished else ""
    print(f"{tally.last_line()}; seeds {first} to {last}{without} and the verdict is {verdict.name}")
    return verdict


def tell(outcome: Outcome) -> None:
    """Print the events before a failure, and the commands to replay it."""
    print(f"seed {outcome.seed} failed:")
    print(outcome.story)
    print(f"again: {outcome.command}", flush=True)
    if not outcome.counts.get("bystander_checks"):  # that has only one fault
        print(f"fewer faults: {outcome.command} --shrink", flush=True)


if __name__ == "__main__":
    sys.exit(main())
