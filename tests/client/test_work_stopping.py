"""When `quorumlog work --until-idle` ends."""

from argparse import Namespace
from itertools import count
from unittest.mock import Mock

import pytest

from quorumlog.cli.working import stopping


@pytest.mark.parametrize("connected", [True, False])
def test_an_outage_is_not_idle_time(connected, monkeypatch):
    monkeypatch.setattr(stopping, "monotonic", count().__next__)
    worker, ended = Mock(_running=list, _connected=lambda: connected), Mock()
    ended.wait.side_effect = [False] * 20 + [True]
    stopping.Stopper(worker, print, Namespace(count=None, until_idle=5))._stop_when_idle(ended, lambda: False)
    assert worker.stop.called == connected
