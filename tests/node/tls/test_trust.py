"""`doctor` notices a node that a CA replacement has missed."""

import asyncio
import shutil

from quorumlog.tools.diagnosis.examine import Examination
from quorumlog.tools.diagnosis.findings import diagnoses_of
from quorumlog.tools.diagnosis.sample import sample_of
from tests.node.tls.pki import Pki, running, trust


def test_a_missed_node_is_a_warning_and_then_a_problem(tmp_path, monkeypatch):
    monkeypatch.setattr("quorumlog.node.runtime.tls_reload.LOOK_SECONDS", 3600)  # the test reloads by itself
    old, new = Pki(tmp_path / "old"), Pki(tmp_path / "new")
    first, second = old.node(1), old.node(2)

    async def findings(*nodes):
        for node in nodes:
            await node._rotation.look()
        sample = sample_of(Examination({str(node.node_id): node.status() for node in nodes}), 0)
        return [(one.severity, one.subject) for one in diagnoses_of(sample, sample) if "ca.crt" in one.fix]

    async def main():
        async with running(1, tmp_path / "1", tls=first) as one, running(2, tmp_path / "2", tls=second) as two:
            assert await findings(one, two) == []
            trust(first, old, new)
            assert await findings(one, two) == [("WARNING", "node 2")]
            shutil.copytree(trust(new.node(1), old, new), first, dirs_exist_ok=True)
            assert await findings(one, two) == [("PROBLEM", "node 2")]
            trust(second, new, old)
            assert await findings(one, two) == []
            trust(first, new)  # too early
            assert await findings(one, two) == [("PROBLEM", "node 1")]

    asyncio.run(main())
