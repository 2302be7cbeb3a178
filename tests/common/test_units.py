"""Durations and sizes with units."""

import pytest

from quorumlog.common.units import (
    UnitInvalid,
    exact_size,
    in_words,
    parse_duration,
    parse_milliseconds,
    parse_period,
    parse_size,
    size_beside,
)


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


def test_a_period_needs_a_clear_unit():
    assert list(map(parse_period, ["0", "7d", "12min", "1h 30 minutes", "5ms"])) == [0, 604800, 720, 5400, 0.005]
    for text in ["30", "0.5", "1e3", "12m", "12 M", "1h30m", "1mo", "1y", "1d2", "-1d", ""]:
        with pytest.raises(UnitInvalid):
            parse_period(text)


def test_a_name_gives_the_unit_of_a_number_but_does_not_make_m_clear():
    assert parse_period("30", "seconds") == parse_milliseconds("30", "retention.ms") == 30
    assert parse_milliseconds("12m", "flush.ms") == 720_000
    with pytest.raises(UnitInvalid, match="12min"):
        parse_milliseconds("12m", "retention.ms")


def test_durations_in_words():
    assert list(map(in_words, [0, 0.03, 5400, 604800])) == [
        "0 seconds",
        "30 milliseconds",
        "1 hour 30 minutes",
        "7 days",
    ]


@pytest.mark.parametrize(
    ("size_bytes", "limit", "expected"),
    [
        (1_002_500, "1MB", "1.002MB"),
        (999_999, "1MB", "0.999999MB"),
        (1_000_000, "1MB", "1MB"),
        (3 << 19, "100MiB", "1.5MiB"),
        (20, "10GB", "<0.01GB"),
        (0, "10GB", "0GB"),
        (2000, "1,234 B", "2,000 B"),
    ],
)
def test_a_size_has_the_unit_of_its_limit_and_is_not_rounded_to_it(size_bytes, limit, expected):
    limit_bytes = parse_size(limit.replace(",", ""))
    assert (size_beside(size_bytes, limit_bytes), exact_size(limit_bytes)) == (expected, limit)
