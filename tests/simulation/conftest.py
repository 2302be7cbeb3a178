"""Fixtures that several files of simulator tests use."""

import pytest

from quorumlog.chaos.sim.checks.listeners import failing_on_internal_errors


@pytest.fixture
def fleet():
    from tests.simulation.mqtt_scene import Fleet  # needs paho, which the other tests do not

    made = Fleet()
    with failing_on_internal_errors(made.world):
        yield made
