"""`make planted`: checks that the default `chaos run` finds each planted bug, and passes each correct twin."""

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from quorumlog.chaos.checkers.verdict import APPLICATION_FAILED

ROOT = Path(__file__).resolve().parents[2]
ROWS = (
    "native_resend",
    "kafka_early_commit",
    "amqp_early_ack",
    "amqp_no_confirms",
    "amqp_no_reconnect",
    "mqtt_no_resubscribe",
    "consume_redelivery",
)
"""The programs, which are modules of this package. Each has a buggy variant and a correct one, its twin."""
WITHOUT_A_WORKER = ("native_resend",)
"""Programs that have only the role `command`; see ledger.py."""
FOUND_SHARE_MIN = 0.8
"""A bug must be found with this share of the seeds. A twin must pass with all."""


def run(row, variant, seed, folder):
    """Return whether the run did what it should: fail a buggy program by that program's check, or pass a twin."""
    program = [sys.executable, "-m", f"dev.planted.{row}"]
    directory = folder / f"{row}-{variant}-{seed}"
    command = [sys.executable, "-m", "quorumlog", "chaos", "run", "--seed", str(seed), "--directory", str(directory)]
    if row not in WITHOUT_A_WORKER:
        command += ["--worker", shlex.join([*program, "worker", variant])]
    command += ["--output", "json", "--", *program, "command", variant]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    # A program that has crashed also gives APPLICATION_FAILED, but has checked nothing.
    checked = next((line for line in ran.stderr.splitlines() if line.startswith("checked ")), None)
    is_right = checked is not None and ran.returncode == (APPLICATION_FAILED if variant == "buggy" else 0)
    not_met = json.loads(ran.stdout)["application"]["faults_not_met"] if ran.stdout else "all"
    print(
        f"{row} {variant} seed {seed}: exit code {ran.returncode}; {checked or ran.stderr[-300:]}; "
        f"not met: {not_met}; load {os.getloadavg()[0]:.1f}" + ("" if is_right else f"; WRONG, see {directory}"),
        file=sys.stderr,
    )
    if is_right:
        shutil.rmtree(directory)
    return is_right


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(ROWS)} (default: all)")
    parser.add_argument("--seeds", type=int, default=5, help="how many seeds, from 1 on")
    parser.add_argument("--at-once", type=int, default=1, help="how many clusters run at a time")
    options = parser.parse_args()
    if unknown := set(options.rows) - set(ROWS):
        parser.error(f"there is no row {unknown.pop()}; there are {', '.join(ROWS)}")
    folder = Path(tempfile.mkdtemp(prefix="quorumlog-planted-"))
    seeds = range(1, options.seeds + 1)
    is_good = True
    with ThreadPoolExecutor(options.at_once) as pool:
        runs = {
            (row, variant): [pool.submit(run, row, variant, seed, folder) for seed in seeds]
            for row in options.rows or ROWS
            for variant in ("buggy", "correct")
        }
        for row in options.rows or ROWS:
            found = sum(one.result() for one in runs[row, "buggy"])
            passed = sum(one.result() for one in runs[row, "correct"])
            print(f"{row}: bug found in {found} of {len(seeds)}, twin passed in {passed} of {len(seeds)}", flush=True)
            is_good = is_good and found >= FOUND_SHARE_MIN * len(seeds) and passed == len(seeds)
    if not any(folder.iterdir()):
        folder.rmdir()
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
