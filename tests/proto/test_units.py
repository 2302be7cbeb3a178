"""Durations and sizes with units."""

import pytest

from quorumlog.common.units import UnitInvalid, parse_duration, parse_milliseconds, parse_size


def test_durations():
    texts = ["2", ".5", "1e-3", "250ms", "1h30m", " 1h 30min ", "7D", "2 weeks", "1_000"]
    assert list(map(parse_duration, texts)) == [2, 0.5, 0.001, 0.25, 5400, 5400, 604800, 1209600, 1000]
    assert list(map(parse_milliseconds, ["15", "1.1s", str(2**63 - 1)])) == [15, 1100, 2**63 - 1]


def test_sizes():
    texts = ["0", "12B", "1kB", "512MiB", "1.5 gb", "2Gi"]
    assert list(map(parse_size, texts)) == [0, 12, 1000, 512 << 20, 1_500_000_000, 2 << 30]


@pytest.mark.parametrize("parse", [parse_duration, parse_milliseconds, parse_size])
def test_ambiguous_and_malformed_text_is_refused(parse):
    for text in ["", "-1", "1,5h", "1 000", "1h30", "1M", "1.2.3s", "nan", "inf", "h", "1e999", "9" * 9999]:
        with pytest.raises(UnitInvalid, match="is not a"):
            parse(text)


@pytest.mark.parametrize("parse", [parse_milliseconds, parse_size])
def test_a_fraction_of_the_smallest_unit_is_refused(parse):
    with pytest.raises(UnitInvalid, match="whole number"):
        parse("1.5")
