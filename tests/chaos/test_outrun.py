"""The fault that is aimed hits: seeds are green without it as well, so nothing else would tell if it ceased to."""

import pytest

from quorumlog.chaos.sim.cluster.swarm import Swarm
from quorumlog.chaos.sim.faults.schedule import Stroke
from quorumlog.chaos.sim.run import Run
from quorumlog.raft import LogIndex, Term
from quorumlog.raft.log import RaftLog

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_a_leader_that_is_outrun_gets_a_snapshot_of_entries_of_which_it_has_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    replaced: list[bool] = []
    begin_behind = RaftLog.begin_behind

    def noted(log: RaftLog, index: LogIndex, term: Term) -> None:
        replaced.append(index <= log.last_index)
        begin_behind(log, index, term)

    monkeypatch.setattr(RaftLog, "begin_behind", noted)
    run = Run(Swarm(1, nodes=3, seconds=30.0))
    run.schedule = [Stroke(number, 2.0 + 10.0 * number, "outrun", number) for number in range(3)]
    run.go()
    assert any(replaced)
