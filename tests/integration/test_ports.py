"""Local clusters and workers of pytest keep out of each other's ports."""

from __future__ import annotations

import asyncio
import random
from itertools import islice

import pytest

from quorumlog.chaos.run.setup import _proxied
from quorumlog.node.dev import ports as dev_ports
from quorumlog.node.errors import NodeError
from tests.integration.cluster import PORTS, _own_ports, free_ports


def ports_of(worker: int, monkeypatch: pytest.MonkeyPatch) -> set[int]:
    monkeypatch.setenv("PYTEST_XDIST_WORKER", f"gw{worker}")
    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", "3")
    return set(islice(_own_ports(), len(PORTS)))


def test_a_worker_that_replaces_a_crashed_one_has_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    assert ports_of(3, monkeypatch) <= set(PORTS)


def test_the_peer_ports_of_dev_are_not_those_of_the_next_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    assert max(ports_of(0, monkeypatch)) + 102 < min(ports_of(1, monkeypatch))


def test_a_chosen_port_goes_to_no_other_cluster_while_nothing_listens_on_it(monkeypatch):
    monkeypatch.setattr(dev_ports, "SPARE_PORTS", range(port := free_ports(1)[0], port + 1))
    with dev_ports.PortClaims() as first, dev_ports.PortClaims() as second:
        assert first.spare(1) == [port]
        assert dev_ports.is_free(port)
        with pytest.raises(NodeError, match="no free ports"):
            second.choose([0], ())
        first.close()
        assert second.spare(1) == [port]


def test_a_chaos_run_keeps_its_ports_while_its_nodes_are_down():
    async def check():
        async with _proxied(1, [], random.Random(0)) as (_, (place,)):
            with dev_ports.PortClaims() as claims:
                for address in place.client_address, place.amqp_address:
                    assert not claims.claim([int(address.rpartition(":")[2])])

    asyncio.run(check())
