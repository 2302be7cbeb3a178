"""This version offers every name that the previous release's manual shows. See documented.py."""

import pytest

from tests.compat import sample_data
from tests.compat.documented import NAMES, SURFACE_DATA
from tests.compat.nodes import start_on_recorded_data
from tests.compat.surface import surface

pytestmark = pytest.mark.processes

LINES = NAMES.read_text().splitlines()
IMPORTS = [line for line in LINES if line.startswith(("from ", "import "))]
REMOVED = {  # until 0.10
    "quorumlog.v1.WorkResponse has lost cooperative=9:8",
    "quorumlog.mirror.v1.DescribeMirrorResponse has lost takes_details=4:8",
    "quorumlog.mirror.v1.DescribeMirrorResponse has lost takes_codes=5:8",
    "management GET /api/queues/flushed-amqp/orders has lost .arguments.x-queue-type",
}
"""What is gone on purpose. The changelog has the upgrade step of each."""


@pytest.mark.slow
def test_every_import_of_the_manual_works_unchanged():
    assert "from quorumlog.testing import LocalCluster" in IMPORTS
    for statement in IMPORTS:
        exec(statement, {})


@pytest.mark.slow
def test_the_documented_names_are_still_offered(make_cluster, monkeypatch):
    for name, value in sample_data.CLI_LOGIN.items():
        monkeypatch.setenv(name, value)
    (node,) = make_cluster(nodes=1).processes
    start_on_recorded_data(node, SURFACE_DATA)
    current = surface(node.addresses)
    broken = []
    for line in LINES[len(IMPORTS) :]:
        owner, _, facts = line.partition(":")
        if owner not in current:
            broken.append(f"{owner} is gone")
            continue
        before = set(facts.split())
        now = set(current[owner])
        broken += [f"{owner} has lost {fact}" for fact in sorted(before - now) if not fact.endswith("!")]
        broken += [f"{owner} now requires {fact[:-1]}" for fact in sorted(now - before) if fact.endswith("!")]
    assert set(broken) == REMOVED
