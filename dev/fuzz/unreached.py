"""`python -m dev.fuzz.unreached`: prints the modules that the targets import, but that no kept input runs.

Instrumenting them takes longer than a quick run fuzzes, so that run leaves them without coverage.
"""

import logging
import sys
from contextlib import suppress

from dev.fuzz.corpus import read_corpus
from dev.fuzz.targets import TARGETS


def unreached() -> list[str]:
    reached = set()
    sys.settrace(lambda frame, *_: reached.add(frame.f_globals.get("__name__")))
    for name, target in TARGETS.items():
        for data in read_corpus(name):
            with suppress(Exception):  # the fuzzer reports it
                target(data)
    sys.settrace(None)
    return [name for name in sys.modules if name.startswith("quorumlog.") and name not in reached]


if __name__ == "__main__":
    logging.disable()
    print(*unreached())
