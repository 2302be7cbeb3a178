"""Local clusters and workers of pytest keep out of each other's ports."""

import asyncio
import random
import subprocess
import sys
from pathlib import Path

import pytest

from quorumlog.chaos.run.setup import _proxied
from quorumlog.node.dev import ports as dev_ports
from quorumlog.node.errors import NodeError
from tests.harness.ports import free_dev_port, free_ports

pytestmark = pytest.mark.processes


def test_a_worker_that_replaces_a_crashed_one_has_ports(monkeypatch):
    crash = "import os, tests.harness.ports as ports; print(*ports.free_ports(1), flush=True); os._exit(0)"
    port = int(subprocess.check_output([sys.executable, "-c", crash], cwd=Path(__file__).parents[3]))
    monkeypatch.setattr(dev_ports, "SPARE_PORTS", range(port, port + 1))
    assert free_ports(1) == [port]


def test_the_peer_ports_of_dev_are_not_those_of_the_next_worker():
    with dev_ports.PortClaims() as next_worker:
        assert not next_worker.claim([free_dev_port() + 102])


def test_a_chosen_port_goes_to_no_other_cluster_while_nothing_listens_on_it(monkeypatch):
    with dev_ports.PortClaims() as claims:
        (port,) = claims.spare(1)
    monkeypatch.setattr(dev_ports, "SPARE_PORTS", range(port, port + 1))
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
