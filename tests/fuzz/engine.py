#!/usr/bin/env python
"""One target under atheris. A program whose arguments are all libFuzzer's, for that starts it again to merge inputs."""

import os
import sys

import atheris

with atheris.instrument_imports(include=["quorumlog"]):
    from tests.fuzz.targets import TARGETS

atheris.Setup(sys.argv, TARGETS[os.environ["FUZZ_TARGET"]])
atheris.Fuzz()
