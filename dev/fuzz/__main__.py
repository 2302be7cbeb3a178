"""`python -m dev.fuzz`: varies the kept inputs of each decoder, led by coverage, until one breaks it."""

import argparse
import base64
import ctypes
import multiprocessing
import os
import random
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from dev.fuzz.corpus import FOLDER, read_corpus, write_corpus
from dev.fuzz.engine import TARGETS, run

LIMITS: Final = ("-max_len=2048", "-rss_limit_mb=512", "-timeout=30")
"""An input of two kilobytes that takes such memory, or such time, is a finding."""


def engine(target: str, work: Path, *options: object) -> subprocess.CompletedProcess[str]:
    """Run libFuzzer in a forked child, so that the slow instrumentation of imports is done once for all targets."""
    here = Path(__file__).parent
    command = list(map(str, [here / "engine.py", *LIMITS, f"-exact_artifact_path={work / 'found'}", *options]))

    def child() -> None:
        os.environ.update(
            FUZZ_TARGET=target,
            PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            PYTHONPATH=str(here.parents[1]),
        )
        with (work / "output").open("wb") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
        try:
            run(target, command)
        except SystemExit as end:
            # libFuzzer saves the failing input in an exit handler of C, which a forked child would skip.
            ctypes.CDLL(None).exit(end.code or 0)

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()
    return subprocess.CompletedProcess(command, process.exitcode, (work / "output").read_text(errors="replace"))


def fuzz(target: str, work: Path, seconds: int, seed: int, *, keep: bool) -> bool:
    """Return whether nothing was found."""
    (grown := work / "grown").mkdir()
    for number, data in enumerate(read_corpus(target)):
        (grown / str(number)).write_bytes(data)
    done = engine(target, work, f"-max_total_time={seconds}", f"-seed={seed}", "-reload=0", grown)
    ran = re.search(r"#(\d+)\s+DONE\s+cov: (\d+)", done.stdout)
    if done.returncode != 0 or ran is None:
        print(f"{target} FAILED", *done.stdout.splitlines()[-30:], sep="\n")
        print(f"again: make fuzz-quick SEED={seed} TARGETS={target}", flush=True)
        if (work / "found").exists():
            line = base64.b64encode((work / "found").read_bytes()).decode()
            print(f"add this line to {FOLDER / target}.base64, and `pytest tests/dev` replays it:\n{line}", flush=True)
        return False
    print(f"{target:18}{int(ran[1]):>10,} inputs {ran[2]:>5} edges", flush=True)
    if keep:
        (fewest := work / "fewest").mkdir()
        engine(target, work, "-merge=1", "-use_counters=0", fewest, grown).check_returncode()
        write_corpus(target, [*read_corpus(target), *(path.read_bytes() for path in fewest.iterdir())])
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="*", default=TARGETS, help=f"of {', '.join(TARGETS)}; default all")
    parser.add_argument("--seconds", type=int, required=True, help="for all of them together")
    parser.add_argument("--keep", action="store_true", help="add to the kept inputs the fewest that reach all it has")
    parser.add_argument("--seed", type=int, default=random.randrange(1, 1 << 31), help="above 0; default random")
    arguments = parser.parse_args()
    # libFuzzer stops a second after its limit, and takes 0 for none.
    seconds = max(1, arguments.seconds // len(arguments.targets) - 1)

    def fails(target: str) -> bool:
        with tempfile.TemporaryDirectory() as work:
            return not fuzz(target, Path(work), seconds, arguments.seed, keep=arguments.keep)

    failed = sum(map(fails, arguments.targets))
    print(f"targets {len(arguments.targets)} failed {failed} seed {arguments.seed}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
