"""How the cluster of a run comes up, and what is said when it does not."""

import asyncio
import random
from pathlib import Path

import pytest

from quorumlog.chaos.cluster.supervisor import NodeFailed
from quorumlog.chaos.run import setup

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.sweep(quick=0)
def test_nodes_that_end_at_once_are_named_with_their_last_words(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(setup.SETTINGS, "no_such_setting", 1)

    async def up() -> None:
        async with setup.serving_cluster(tmp_path, 1, random.Random(1)):
            raise AssertionError("it serves")

    with pytest.raises(NodeFailed, match=r"node 1 ended 3 times \(2\): .*unknown setting 'no_such_setting'"):
        asyncio.run(up())
