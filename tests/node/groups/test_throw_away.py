"""Which names look as if a program had made them up."""

import pytest

from quorumlog.node.groups.throw_away import has_generated_part

GENERATED = [
    "anonymous.3F2B8C1E-9D4A-4E6F-8A7B-5C0D1E2F3A4B",
    "3f2b8c1e9d4a4e6f8a7b5c0d1e2f3a4b",
    "report-1799141824",
    "worker_9d4a4e6f",
    "console-consumer-48213",
]
CHOSEN = ["billing", "billing-v2", "orders-20270105", "eu-west-1.cache", "decade-facade", "deadbeefcafe", "team42-s3"]


@pytest.mark.parametrize("name", GENERATED + CHOSEN)
def test_names(name):
    assert has_generated_part(name) == (name in GENERATED)
