"""The fault that is aimed hits: seeds are green without it as well, so nothing else would tell if it ceased to."""

import pytest

from quorumlog.chaos.sim.cluster.swarm import Swarm
from quorumlog.chaos.sim.faults.schedule import Stroke
from quorumlog.chaos.sim.run import Run
from quorumlog.raft import LogIndex, Term
from quorumlog.raft.log import RaftLog

pytestmark = [pytest.mark.slow, pytest.mark.simulated, pytest.mark.sweep(quick=0)]


def test_a_leader_that_is_outrun_gets_a_snapshot_of_entries_of_which_it_has_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    replaced: list[bool] = []
    begin_behind = RaftLog.begin_behind

    def noted(log: RaftLog, index: LogIndex, term: Term) -> None:
        replaced.append(index <= log.last_index)
        begin_behind(log, index, term)

    monkeypatch.setattr(RaftLog, "begin_behind", noted)
    for seed in range(1, 4):  # it need not hit every time
        run = Run(Swarm(seed, nodes=3, seconds=10.0))
        run.schedule = [Stroke(0, 2.0, "outrun", 0)]
        run.go()
        if any(replaced):
            break
    assert any(replaced)
