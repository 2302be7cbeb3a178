"""Seeds a bug, and watches its owner fail and recover."""

from contextlib import contextmanager

import pytest

from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.proto import client_pb2 as pb


@contextmanager
def bug(place, name, when=lambda *_: True):
    """Make the function `name` of `place` raise SeededBug whenever `when` accepts its arguments.

    The function does its work first, so that whatever it changes is left behind.
    """
    original = getattr(place, name)

    def buggy(*arguments, **options):
        result = original(*arguments, **options)
        if when(*arguments):
            raise SeededBug(name)
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(place, name, buggy)
        yield


def failures(world):
    """The findings of all running nodes that say that something has failed."""
    found = [one for broker in world.brokers().values() for one in broker.parts.findings.look()]
    return [one for one in found if one.code.endswith("_FAILED") and one.severity == pb.PROBLEM]


def recovers(world):
    """Assert that no failure is reported any more after a while."""
    world.run(20)
    assert failures(world) == []
