"""Set-up turns the schema registry on only when asked, because another program may have its port."""

import json

import pytest

from quorumlog.node.setup.plan import Host, Plan

pytestmark = pytest.mark.processes


def test_only_a_plan_that_asks_for_the_registry_takes_its_port():
    host = Host("10.0.0.1", nodes=[1, 2])
    earlier = json.loads(Plan([host]).encode())
    del earlier["schema_registry"]  # as release 0.7 wrote it
    plan = Plan.decode(json.dumps(earlier))
    assert "schema_registry_address" not in plan.settings(host, 2)
    plan.schema_registry = True
    assert Plan.decode(plan.encode()).settings(host, 2)["schema_registry_address"] == "10.0.0.1:8082"
