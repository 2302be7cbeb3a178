"""Which batches of a fast producer are timed."""

from collections import Counter

import pytest

from quorumlog.aio.telemetry.thinning import Thinning


def test_of_many_events_about_the_wanted_number_are_picked_from_every_place_in_their_bursts() -> None:
    thinning = Thinning(10, 0.0)
    picked = [(burst, place) for burst in range(10_000) for place in range(7) if thinning.picks(burst * 0.0103)]
    places = Counter(place for burst, place in picked if burst >= 300)
    assert places.total() == pytest.approx(1000, rel=0.05)
    assert min(places[place] for place in range(7)) > 100


def test_a_sudden_burst_is_not_picked_whole_and_when_they_become_few_all_are_again() -> None:
    thinning = Thinning(10, 0.0)
    assert sum(thinning.picks(number / 1000) for number in range(3000)) <= 40
    assert [thinning.picks(second) for second in range(3, 10)][1:] == [True] * 6
