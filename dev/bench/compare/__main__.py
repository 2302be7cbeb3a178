"""Measure quorumlog beside Kafka, RabbitMQ and NATS: three nodes on loopback, in alternating rounds."""

import argparse
import compileall
import math
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import closing
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

from dev.bench.compare import FOLDER, machine
from dev.bench.compare.chart import chart
from dev.bench.compare.install import PEERS, VERSIONS, NotInstalled, install
from dev.bench.compare.plan import CURRENT, SYSTEMS, WORKLOADS, Cell, choose
from dev.bench.compare.results import Results, Sample
from dev.bench.compare.rounds import ROUNDS_MAX, Rounds
from dev.bench.compare.runner import Settings, log
from dev.bench.compare.tables import number, report
from tests.compat.release import RELEASES, Release, in_history

MINUTES = 22


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m dev.bench.compare", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--systems", nargs="+", choices=CURRENT, default=list(CURRENT), metavar="NAME", help="what to compare")
    add("--work", nargs="+", choices=[*WORKLOADS, "all"], metavar="NAME", help="any of %(choices)s; else the main ones")
    add("--baseline", choices=RELEASES, help="also measure this earlier release, with its own client")
    add("--minutes", type=float, help=f"start no more rounds than fit; without it and --rounds, {MINUTES}")
    add("--rounds", type=int, help=f"how often each system takes its turn; else as time allows, up to {ROUNDS_MAX}")
    add("--seconds", type=float, default=1.0, help="duration of a measurement; some workloads take a multiple")
    add("--repeats", type=int, default=1, help="measurements in a row within one turn")
    add("--jvm-warm-up", type=float, default=60.0, help="seconds for Kafka's brokers; its Java tool gets a sixth")
    add("--out", type=Path, default=FOLDER / "results.json", help="JSON to merge into; table and chart go beside it")
    add("--peers", type=Path, default=PEERS, help="where to install; or $PEERS")
    add("--data", type=Path, default=FOLDER, help="where the nodes store their data: a real disk, not tmpfs")
    options = parser.parse_args()
    amounts = (options.minutes, options.rounds, options.repeats, options.seconds, options.jvm_warm_up)
    if not all(value is None or 0 < value < math.inf for value in amounts):
        parser.error("--minutes, --rounds, --repeats, --seconds and --jvm-warm-up must be more than 0")
    if options.minutes is None and options.rounds is None:
        options.minutes = MINUTES
    if options.work and "all" in options.work:
        options.work = list(WORKLOADS)
    if options.out.suffix != ".json":
        parser.error("--out must end in .json")
    options.peers = options.peers.absolute()
    return options


def _installed(options: argparse.Namespace, results: Results) -> Iterator[str]:
    for name in options.systems:
        try:
            for part in SYSTEMS[name].installs:
                install(part, options.peers)
        except NotInstalled as error:
            log(f"skipping {name}: {error}")
            results.skipped[name] = str(error)
        else:
            yield name


def _unpack(release: str, folder: Path) -> Path:
    if not in_history():
        raise SystemExit("--baseline takes the release from Git's history: run it in a full clone")
    Release(folder, release)
    compileall.compile_dir(folder / "quorumlog", quiet=1)
    return folder


def _samples(options: argparse.Namespace, cells: list[Cell]) -> Generator[Sample]:
    versions = {name: version(name) for name in ("quorumlog", "confluent-kafka", "pika", "celery")} | VERSIONS
    names = ("seconds", "repeats", "rounds", "minutes", "jvm_warm_up")
    flags = [f"--{name.replace('_', '-')} {value:g}" for name in names if (value := getattr(options, name))]
    flags += [f"--baseline {options.baseline}"] if options.baseline else []
    conditions = f"{machine.describe()}; `{' '.join(flags)}`; " + ", ".join(map(" ".join, versions.items()))
    run = datetime.now(UTC).isoformat(timespec="seconds")
    counts: Counter[Cell] = Counter()
    with tempfile.TemporaryDirectory(prefix="baseline-", dir=options.data.absolute()) as folder:
        baseline = _unpack(options.baseline, Path(folder)) if options.baseline else None
        settings = Settings(
            options.peers, options.data, options.seconds, options.repeats, options.jvm_warm_up, baseline
        )
        for cell, round_, figures in Rounds(cells, settings, options.rounds, 60 * (options.minutes or math.inf)).run():
            counts[cell] += 1
            yield Sample(*cell, counts[cell], figures, conditions, f"{run} round {round_}")


def _save(results: Results, out: Path) -> None:
    results.save(out)
    out.with_suffix(".md").write_text(report(results))
    out.with_suffix(".svg").write_text(chart(results))


def main() -> int:
    """Return 1 if a workload failed, or the time ended before it was measured."""
    options = _options()
    for stop in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(stop, lambda *_: sys.exit("interrupted; finished measurements are saved"))
    machine.require_space(options.data, min(15e9, 1e9 + 9e9 * options.seconds * options.repeats))
    out: Path = options.out
    out.parent.mkdir(parents=True, exist_ok=True)
    results = Results.load(out) if out.exists() else Results()
    cells = choose(list(_installed(options, results)), options.work, baseline=bool(options.baseline))
    _save(results, out)
    missing, failed = set(cells), set()
    with closing(_samples(options, cells)) as samples:  # stops the clusters, however the loop ends
        for sample in samples:
            results.add(sample)
            _save(results, out)
            figures = " ".join(f"{key}={number(value)}" for key, value in sample.figures.items())
            log(f"{sample.system} {sample.workload}: {figures or 'FAILED'}")
            missing.discard((sample.system, sample.workload))
            if not figures:
                failed.add(sample.workload)
    print(report(results))
    log(f"wrote {out}, .md and .svg")
    if again := failed | {workload for _, workload in missing}:
        plain = {WORKLOADS[name].plain or name for name in again}  # a ratio needs both sides from one run
        again = {name for _, name in cells if (WORKLOADS[name].plain or name) in plain}
        log(f"to repeat what failed or did not fit into the time, pass: --work {' '.join(sorted(again))}")
    return int(bool(again))


if __name__ == "__main__":
    sys.exit(main())
