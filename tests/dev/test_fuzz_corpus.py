"""What fuzzing has reached, and what it has found, is tried again without a fuzzer."""

import pytest

from dev.fuzz.corpus import read_corpus
from dev.fuzz.targets import TARGETS


@pytest.mark.parametrize("target", TARGETS)
def test_no_kept_input_breaks_its_decoder(target: str) -> None:
    inputs = read_corpus(target)
    assert inputs
    for data in (b"", *inputs):  # the fuzzer starts with the empty input, and never keeps it
        TARGETS[target](data)
