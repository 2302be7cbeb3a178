"""What the planted programs share: their arguments, a steady supply of jobs, and a file of the jobs that were done.

Each program is run as `python -m dev.planted.NAME ROLE buggy|correct`. Its roles are `command` and `worker`.
"""

import os
import sys
import time
from collections import Counter
from pathlib import Path

SENDING_SECONDS = 60
"""For how long jobs are sent."""
INTERVAL_SECONDS = 0.2
JOB_SECONDS = 0.02
SETTLE_SECONDS = 6
"""After the last job, those that were delivered again may still be on their way."""


def main(**roles):
    role, variant = sys.argv[1:]
    roles[role](is_buggy={"buggy": True, "correct": False}[variant])


def jobs():
    """Yield job numbers at a steady pace, for SENDING_SECONDS."""
    end = time.monotonic() + SENDING_SECONDS
    number = 0
    while time.monotonic() < end:
        number += 1
        yield number
        time.sleep(INTERVAL_SECONDS)


def _path():
    return Path(os.environ["QUORUMLOG_SCRATCH"], "done")


def do(job):
    """Work for a moment, and note the job as done."""
    time.sleep(JOB_SECONDS)
    with _path().open("a") as file:
        file.write(f"{int(job)}\n")


def done():
    """How often each job was done."""
    return Counter(map(int, _path().read_text().split())) if _path().exists() else Counter()


def check(last_job, *, patience_seconds, once=False):
    """Exit with 0 if every job gets done; with `once`, exactly once.

    Gives up after `patience_seconds` without progress, or after SETTLE_SECONDS if the last job is done.
    """
    wanted = set(range(1, last_job + 1))
    seen = done()
    progress_at = time.monotonic()
    while wanted - set(seen):
        wait_seconds = SETTLE_SECONDS if last_job in seen else patience_seconds
        if time.monotonic() >= progress_at + wait_seconds:
            break
        time.sleep(0.5)
        if done() != seen:
            seen = done()
            progress_at = time.monotonic()
    lost = sorted(wanted - set(seen))
    repeated = sorted(job for job, count in seen.items() if count > 1)
    # __main__.py looks for a line that begins with "checked".
    print(f"checked {last_job} jobs: {len(lost)} lost {lost[:5]}, {len(repeated)} repeated {repeated[:5]}")
    sys.exit(1 if lost or (once and repeated) else 0)
