"""A preview counts what a user may not describe, without naming it."""

import grpc
import pytest

from tests.node.listeners.kafka.cluster import fresh
from tests.node.security.teams import send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_a_preview_names_only_what_its_user_may_describe(site):
    topic = site.topic()
    queue = fresh()
    seen_group = fresh()
    site.native.queues.create(queue, topic=topic)
    for group in seen_group, fresh(), fresh():
        site.native.groups.reset(group, topic, to="latest")
    send(site.native, topic)
    user = site.user(f"delete topic {topic}", f"describe group {seen_group}")
    rows = site.rpc("PreviewLoss", user, delete_topic={"name": topic}).losses
    assert {row.name for row in rows} == {topic, seen_group, ""}
    assert sorted(row.count for row in rows if row.kind == row.UNREAD) == [1, 2]
    assert any(row.kind == row.JOBS and row.count and not row.is_named for row in rows)


def test_a_mirrors_user_may_count_what_a_config_would_delete_only_in_a_copy(site):
    copy = fresh()
    user = site.user("all cluster *")
    create = {"topic": {"name": copy}, "mirror": {"name": copy, "report": {"details": {}}}}
    assert not site.rpc("ChangeMirror", user, create=create).error.code
    configs = {"retention.ms": "30"}
    assert not site.rpc("PreviewLoss", user, alter_topic={"name": copy, "set": configs}).error.code
    site.native.topics.delete(copy)
    with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
        site.rpc("PreviewLoss", user, alter_topic={"name": site.topic(), "set": configs})
