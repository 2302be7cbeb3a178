"""Print what each feature costs, or with --targets the figures that have a limit."""

import argparse
import logging
import sys
import traceback
import warnings
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from dev.bench.compare import FOLDER, machine
from dev.bench.compare.tables import markdown, number
from dev.bench.features.row import BASES, GROWTH, Row
from dev.bench.features.rows import GROUPS, ROWS
from dev.bench.features.site import Plain, Site, open_site
from dev.bench.features.targets import TARGETS, Bench
from quorumlog.cli.arguments import positive

BASE_ROUNDS = 3
TARGET_ROUNDS = 3
COLUMNS = "Row", "Base", "Size", "Ratio", "At ten times the size", "Client, µs", "Nodes, µs"


def _choose(names: Collection[str], patterns: Sequence[str]) -> list[str]:
    """Return the names that a pattern matches, or whose section it is. Raises LookupError for a useless pattern."""

    def matching(pattern: str) -> set[str]:
        if found := {name for name in names if fnmatchcase(name, pattern) or name.startswith(f"{pattern}.")}:
            return found
        raise LookupError(f"nothing is named {pattern!r}; --list shows the names")

    chosen = set().union(*map(matching, patterns or ["*"]))
    return [name for name in names if name in chosen]


def _print_line(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _print_row(site: Site, row: Row, base_cpu: float, options: argparse.Namespace) -> bool:
    """Return False if it failed. One that lacks a server, such as PostgreSQL, is only left out."""
    size = max(1, round(row.size * options.scale))
    try:
        small, large = (row.median(site, one, options.rounds or 1) for one in (size, GROWTH * size))
    except pytest.skip.Exception as reason:
        print(f"skipping {row.name}: {reason}", file=sys.stderr)
        return True
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        _print_line(row.name, row.base, f"{size:,}", "failed", "", "", "")
        return False
    figures = small.cpu / base_cpu, large.cpu / base_cpu, large.client, large.nodes
    _print_line(row.name, row.base, f"{size:,}", *map(number, figures))
    return True


def _print_group(rows: list[Row], options: argparse.Namespace) -> bool:
    """Measure the bases, and then the rows, on a new cluster. Return whether all worked."""
    with ExitStack() as stack:
        site = stack.enter_context(open_site(Plain, options.data))
        base_cpu = {}
        for base in dict.fromkeys(BASES[row.base] for row in rows):
            size = max(1, round(base.size * options.scale))
            cost = base.median(site, size, BASE_ROUNDS)
            base_cpu[base.name] = cost.cpu
            _print_line(f"*{base.name}*", "", f"{size:,}", "1", "", number(cost.client), number(cost.nodes))
        if rows[0].cluster is not Plain:
            stack.close()
            site = stack.enter_context(open_site(rows[0].cluster, options.data))
        results = [_print_row(site, row, base_cpu[row.base], options) for row in rows]
    return all(results)


def _print_rows(names: list[str], options: argparse.Namespace) -> bool:
    print(markdown([COLUMNS]), flush=True)
    chosen = ([row for row in group if row.name in names] for group in GROUPS)
    results = [_print_group(rows, options) for rows in chosen if rows]
    return all(results)


def _print_targets(names: list[str], options: argparse.Namespace) -> bool:
    print(markdown([("Figure", "Measured", "Limit", "")]), flush=True)
    all_met = True
    with open_site(Plain, options.data) as site:
        bench = Bench(site, options.rounds or TARGET_ROUNDS, options.scale)
        for name in names:
            for label, value, limit in TARGETS[name](bench):
                _print_line(label, number(value), number(limit), "met" if value <= limit else "missed")
                all_met &= value <= limit
    return all_met


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 1 if a row failed, or a target was missed."""
    parser = argparse.ArgumentParser("python -m dev.bench.features", description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="a name, its part before the dot, or a pattern such as '*100kB'")
    add("--targets", action="store_true", help="measure those instead of the table")
    add("--list", action="store_true", help="print the names, and measure nothing")
    add("--rounds", type=positive, help=f"take the median of so many; by default 1, for targets {TARGET_ROUNDS}")
    add("--scale", type=float, default=1.0, help="multiply all sizes")
    add("--data", type=Path, default=FOLDER, help="where the nodes store their data: a real disk, not tmpfs")
    options = parser.parse_args(arguments)
    try:
        names = _choose(TARGETS if options.targets else ROWS, options.names)
    except LookupError as error:
        parser.error(str(error))
    if options.list:
        print(*names, sep="\n")
        return 0
    machine.require_space(options.data, 2e9 * options.scale)
    worked = (_print_targets if options.targets else _print_rows)(names, options)
    print(f"\nMeasured on {machine.describe()}.")
    return 0 if worked else 1


if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)  # of pika's blocking connection
    logging.getLogger("pika").setLevel(logging.CRITICAL)
    sys.exit(main())
