"""When `quorumlog work --until-idle` ends."""

from argparse import Namespace
from types import SimpleNamespace

import pytest

from quorumlog.cli.working import stopping


@pytest.mark.parametrize(
    ("idle", "heard_at", "stops_at"),
    [
        pytest.param(5, lambda now: now, [6], id="answers"),
        pytest.param(5, lambda _: None, [], id="disconnected"),
        pytest.param(1, lambda _: 0, [], id="frozen"),
        pytest.param(5, lambda now: now if now > 10 else 0, [16], id="frozen for ten seconds"),
    ],
)
def test_an_outage_is_not_idle_time(idle, heard_at, stops_at, monkeypatch):
    now, stops = 0, []

    def wait(_):
        nonlocal now
        now += 1
        return now > 30

    monkeypatch.setattr(stopping, "monotonic", lambda: now)
    worker = SimpleNamespace(_running=list, _heard_at=lambda: heard_at(now), stop=lambda: stops.append(now))
    stopper = stopping.Stopper(worker, print, Namespace(count=None, until_idle=idle))
    stopper._stop_when_idle(SimpleNamespace(wait=wait), lambda: False)
    assert stops == stops_at
