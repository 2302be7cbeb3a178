"""Workers of pytest keep out of each other's ports."""

from __future__ import annotations

from itertools import islice

import pytest

from tests.integration.cluster import PORTS, _own_ports


def ports_of(worker: int, monkeypatch: pytest.MonkeyPatch) -> set[int]:
    monkeypatch.setenv("PYTEST_XDIST_WORKER", f"gw{worker}")
    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", "3")
    return set(islice(_own_ports(), len(PORTS)))


def test_a_worker_that_replaces_a_crashed_one_has_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    assert ports_of(3, monkeypatch) <= set(PORTS)


def test_the_peer_ports_of_dev_are_not_those_of_the_next_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    assert max(ports_of(0, monkeypatch)) + 102 < min(ports_of(1, monkeypatch))
