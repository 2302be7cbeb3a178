"""Whole servers under faults that last, and seeds drawn now: `python -m dev.mutants.random_outages SECONDS [SEED]`.
Exit code 1 when a seed was not green.
"""

import sys

from dev.mutants.searching import search
from quorumlog.chaos.outages.outage import Outage

if __name__ == "__main__":
    sys.exit(search(lambda seed: Outage(seed).go()))
