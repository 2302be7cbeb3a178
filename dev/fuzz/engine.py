#!/usr/bin/env python
"""One target under atheris. A program whose arguments are all libFuzzer's, for that starts it again to merge inputs."""

import io
import os
import sys
from contextlib import redirect_stderr

import atheris

UNREACHED = os.environ.get("FUZZ_UNREACHED", "").split()

with redirect_stderr(io.StringIO()), atheris.instrument_imports(["quorumlog"], UNREACHED):  # it prints each module
    from dev.fuzz.targets import TARGETS


def run(target: str, arguments: list[str]) -> None:
    atheris.Setup(arguments, TARGETS[target])
    atheris.Fuzz()


if __name__ == "__main__":
    run(os.environ["FUZZ_TARGET"], sys.argv)
