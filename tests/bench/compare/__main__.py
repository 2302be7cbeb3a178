"""Measure quorumlog beside Kafka, RabbitMQ and NATS: three nodes on loopback, one system at a time."""

import argparse
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

from tests.bench.compare import FOLDER, machine
from tests.bench.compare.chart import chart
from tests.bench.compare.install import PEERS, VERSIONS, NotInstalled, install
from tests.bench.compare.plan import SYSTEMS, WORKLOADS, Cell, by_cluster
from tests.bench.compare.results import Results, Sample
from tests.bench.compare.runner import Runner, log
from tests.bench.compare.tables import number, report


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m tests.bench.compare", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), metavar="NAME", help="what to compare")
    add("--work", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), metavar="NAME", help="what to measure")
    add("--seconds", type=float, default=1.0, help="duration of a measurement; some workloads take a multiple")
    add("--repeats", type=int, default=3, help="measurements in a row on one cluster; slow workloads take at most 2")
    add("--rounds", type=int, default=1, help="how often to run everything, each time on new clusters")
    add("--jvm-warm-up", type=float, default=60.0, help="seconds for Kafka's brokers; its Java tool gets a sixth")
    add("--out", type=Path, default=FOLDER / "results.json", help="JSON to merge into; table and chart go beside it")
    add("--peers", type=Path, default=PEERS, help="where to install; or $PEERS")
    add("--data", type=Path, default=FOLDER, help="where the nodes store their data: a real disk, not tmpfs")
    options = parser.parse_args()
    if not all(value > 0 for value in (options.rounds, options.repeats, options.seconds, options.jvm_warm_up)):
        parser.error("--rounds, --repeats, --seconds and --jvm-warm-up must be more than 0")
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


def _samples(options: argparse.Namespace, systems: list[str]) -> Iterator[Sample]:
    versions = {name: version(name) for name in ("quorumlog", "confluent-kafka", "pika", "celery")} | VERSIONS
    conditions = (
        f"{machine.describe()}; `--seconds {options.seconds:g} --repeats {options.repeats} "
        f"--rounds {options.rounds} --jvm-warm-up {options.jvm_warm_up:g}`; "
        + ", ".join(map(" ".join, versions.items()))
    )
    counts: Counter[Cell] = Counter()
    for round_ in range(options.rounds):
        for setup, cells in by_cluster(systems[:: -1 if round_ % 2 else 1], options.work).items():
            runner = Runner(setup, options.peers, options.data, options.seconds, options.repeats, options.jvm_warm_up)
            for cell, figures in runner.run(cells):
                counts[cell] += 1
                yield Sample(*cell, counts[cell], figures, conditions)


def main() -> int:
    """Return 1 if a workload failed."""
    options = _options()
    for stop in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(stop, lambda *_: sys.exit("interrupted; finished workloads are saved"))
    machine.require_space(options.data, min(15e9, 1e9 + 3e9 * options.seconds * options.repeats))
    out: Path = options.out
    out.parent.mkdir(parents=True, exist_ok=True)
    results = Results.load(out) if out.exists() else Results()
    systems = list(_installed(options, results))
    results.save(out)
    failed: dict[str, list[str]] = {}
    for sample in _samples(options, systems):
        results.add(sample)
        results.save(out)
        figures = " ".join(f"{key}={number(value)}" for key, value in sample.figures.items())
        log(f"{sample.system} {sample.workload}: {figures or 'FAILED'}")
        if not figures:
            failed.setdefault(sample.system, []).append(sample.workload)
    out.with_suffix(".md").write_text(report(results))
    out.with_suffix(".svg").write_text(chart(results))
    print(report(results))
    log(f"wrote {out}, .md and .svg")
    for name, workloads in failed.items():
        log(f"to repeat what failed, pass: --systems {name} --work {' '.join(workloads)}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
