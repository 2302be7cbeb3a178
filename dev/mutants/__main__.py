"""`python -m dev.mutants`: put each known bug into a copy of the tree and see that it is caught.

Each mutant meets the seed or test that its header names first. Those that live through it share the time that is left
for a search, and a line to put into the header is printed for each one that is found. A kill counts only if the same
seed or test passes without the mutant. A patch that no longer applies fails the run.
"""

import argparse
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Final

from dev.mutants.catalogue import Mutant, all_mutants
from dev.mutants.detecting import Finding, copy_tree, detect
from dev.mutants.patch import DoesNotApply, apply

CONFIRM_SECONDS: Final = 90.0
"""Searches end so long before the run does, to leave time for their finds on the unchanged tree."""

OTHER_SECONDS: Final = 120.0
"""The limit for each detector that only `--all` runs."""


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m dev.mutants", description=__doc__)
    parser.add_argument("only", nargs="*", metavar="NAME", help="classes or beginnings of names (default: all)")
    parser.add_argument("--all", action="store_true", help="then also try the other detectors of each header")
    parser.add_argument("--at-once", type=int, default=2, metavar="N", help="mutants (default: %(default)s)")
    parser.add_argument("--minutes", type=float, default=29, help="for the whole run (default: %(default)g)")
    parser.add_argument("--shard", type=int, nargs=2, default=(1, 1), metavar=("K", "N"), help="only part K of N")
    options = parser.parse_args(words)
    shard, shards = options.shard
    if not 1 <= shard <= shards:
        parser.error("--shard K N needs a K from 1 to N")
    mutants = [
        one
        for one in all_mutants()
        if not options.only or any(one.bug_class == name or one.name.startswith(name) for name in options.only)
    ][shard - 1 :: shards]
    with tempfile.TemporaryDirectory(prefix="quorumlog-mutants-") as folder:
        trial = Trial(Path(folder), time.monotonic() + 60 * options.minutes)
        with ThreadPoolExecutor(options.at_once) as pool:
            killed = list(pool.map(trial.try_named, mutants))
            stale = [one for one, dead in zip(mutants, killed, strict=True) if not dead]
            turns = [(len(stale) - 1 - place) // options.at_once + 1 for place in range(len(stale))]
            survived = list(pool.map(trial.search, stale, turns)).count(False)
            if options.all:
                list(pool.map(trial.try_others, mutants))
    print(f"mutants {len(mutants)} killed {len(mutants) - survived} survived {survived}")
    return 1 if survived or trial.broken else 0


class Trial:
    """Runs detectors in copies of the tree under `folder`, until `ends` on the monotonic clock."""

    def __init__(self, folder: Path, ends: float) -> None:
        self._folder, self._ends = folder, ends
        self.broken = False
        """Whether a seed or test did not pass on the unchanged tree."""
        copy_tree(folder / "source")  # so that edits during the run do not reach it
        copy_tree(folder / "sound", folder / "source")
        self._on_sound: Callable[[str], Finding] = cache(lambda detector: detect(folder / "sound", detector, ends))

    def try_named(self, mutant: Mutant) -> bool:
        """Whether the seed or test that the header names kills the mutant."""
        return self._killer(mutant, mutant.detectors[0], self._ends) is not None

    def search(self, mutant: Mutant, turns: int) -> bool:
        """Whether another one does. `turns` searches, one after the other, share the time that is left."""
        now = time.monotonic()
        ends = now + (self._ends - CONFIRM_SECONDS - now) / turns
        for detector in mutant.fallbacks:
            if killer := self._killer(mutant, detector, ends):
                print(f"{mutant.name}.patch needs this line:\nDetectors:", killer, *mutant.detectors[1:], flush=True)
                return True
        print(f"{mutant.name}: SURVIVED", flush=True)
        return False

    def try_others(self, mutant: Mutant) -> None:
        """Print what each further detector of the header finds."""
        for detector in mutant.detectors[1:]:
            self._killer(mutant, detector, min(self._ends, time.monotonic() + OTHER_SECONDS))

    def _killer(self, mutant: Mutant, detector: str, ends: float) -> str | None:
        """The detector's seed or test that fails with the mutant and passes without it."""
        copy = self._folder / mutant.name
        try:
            copy_tree(copy, self._folder / "source")
            apply(mutant.text, copy)
            found = detect(copy, detector, ends)
        except DoesNotApply as error:
            print(f"{mutant.name}: DOES NOT APPLY: {error}", flush=True)
            return None
        finally:
            shutil.rmtree(copy, ignore_errors=True)
        if found.failed is None:
            print(f"{mutant.name}: not killed by {detector} in {found.seconds:.0f} s", flush=True)
            return None
        sound = self._on_sound(found.failed)
        if not sound.passed:
            self.broken = True
            print(f"{mutant.name}: {found.failed} does not pass without the mutant:\n{sound.output}", flush=True)
            return None
        print(f"{mutant.name}: killed by {found.failed} in {found.seconds:.0f} s", flush=True)
        return found.failed


if __name__ == "__main__":
    sys.exit(main())
