"""A `Consume` stream follows its user's permissions while it runs. `test_matrix.py` checks its opening."""

import grpc
import pytest

from quorumlog.proto.acls import acl_to_wire
from tests.harness.streams import consuming
from tests.kafka.cluster import fresh
from tests.security.site import PASSWORD, acl_of

pytestmark = pytest.mark.slow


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
