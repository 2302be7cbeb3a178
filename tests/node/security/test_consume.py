"""A `Consume` stream follows its user's permissions while it runs. `test_matrix.py` checks its opening."""

import grpc
import pytest

from quorumlog.common.acls import acl_to_wire
from tests.harness.streams import consuming
from tests.harness.waiting import until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.security.site import PASSWORD, acl_of

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.parametrize("lost", ["group", "topic"])
def test_a_revoked_reader_is_sent_away_and_its_messages_lose_no_attempt(site, lost):
    names = {"topic": fresh("topic"), "group": fresh("group")}
    site.native.topics.create(names["topic"], partitions=1)
    site.rpc("ProduceOnce", "admin", batches=[{"topic": names["topic"], "rows": {"records": [{"value": b"v"}]}}])
    user = site.user(*(f"read {kind} {name}" for kind, name in names.items()))
    with consuming(site.channel, [("authorization", site.authorization(user, PASSWORD))], **names) as stream:
        stream.take(1)
        site.rpc("AlterSecurity", "admin", add_acls=[acl_to_wire(acl_of(user, f"!read {lost} {names[lost]}"))])
        assert stream.call.code() == grpc.StatusCode.PERMISSION_DENIED
    with consuming(site.channel, [("authorization", site.authorization("admin", PASSWORD))], **names) as stream:
        assert stream.take(1)[0].attempt == 1


def test_a_reader_gets_a_temporary_group_but_no_dead_letter_queue(site):
    topic = fresh("topic")
    group = fresh("group")
    site.native.topics.create(topic, partitions=1)
    site.rpc("ProduceOnce", "admin", batches=[{"topic": topic, "rows": {"records": [{"value": b"v"}]}}])
    user = site.user(f"read topic {topic}", f"read group {group}")
    login = [("authorization", site.authorization(user, PASSWORD))]

    def queues():
        """The group's queue on the topic, and its dead-letter queue, as far as they exist."""
        return [one for one in site.native.queues.list() if one.topic in (topic, f"{group}.dead")]

    with consuming(site.channel, login, topic=topic, group=fresh("other"), temporary=True) as stream:
        assert stream.call.code() == grpc.StatusCode.PERMISSION_DENIED
    with consuming(site.channel, login, topic=topic, group=group, temporary=True) as stream:
        stream.send(ack=[stream.take(1)[0].ack_id], stop=True)
        assert stream.finish() == grpc.StatusCode.OK
    until(lambda: not queues(), "the temporary group has ended")
    until(lambda: group not in [one.group for one in site.native.groups.list()], "its name is free")
    with consuming(site.channel, login, topic=topic, group=group) as stream:
        # The user may not create GROUP.dead, so the reject is refused.
        stream.send(reject=[stream.take(1)[0].ack_id])
        assert stream.call.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert [one.topic for one in queues()] == [topic]
    with consuming(site.channel, login, topic=topic, group=group) as stream:
        assert stream.take(1)[0].message.value == b"v"
