"""The leader of groups looks whether they are where they shall be."""

from unittest.mock import Mock

import pytest

from quorumlog.node.broker.controller import reassignment
from quorumlog.node.broker.core.cluster.replica_manager import era_of
from quorumlog.raft import NodeId
from tests.node.broker.lone_broker import LoneBroker


def at_rest() -> LoneBroker:
    lone = LoneBroker()
    lone.create("t")
    lone.pass_time(2.0)
    return lone


def test_groups_of_which_nothing_has_changed_are_not_examined_again(monkeypatch: pytest.MonkeyPatch) -> None:
    lone = at_rest()
    examined = Mock(wraps=era_of)
    monkeypatch.setattr(reassignment, "era_of", examined)
    lone.pass_time(2.0)
    examined.assert_not_called()


def test_a_group_at_rest_whose_configuration_strays_from_the_wish_is_brought_back() -> None:
    lone = at_rest()
    replica = lone.broker.multi.replicas[lone.broker.catalogue.topics["t"].partitions[0].group_id]
    replica.raft.propose_configuration(replica.voters, [NodeId(2)], 0)
    lone.broker.multi.touch(replica)
    assert replica.configuration.learners
    lone.until(lambda: not replica.configuration.learners)
