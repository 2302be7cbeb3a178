"""A bug in a permission watcher ends its client. One in the audit log, token records or metrics ends nothing."""

import asyncio
from unittest import mock

import pytest

from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.chaos.sim.cluster.node import ADMIN
from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.node.api.audit import AuditLog
from quorumlog.node.api.authorization import Authorizer
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.listeners.amqp.connection import AmqpConnection
from quorumlog.node.telemetry import ages
from quorumlog.proto import client_pb2 as pb
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.bugs import bug, failures, recovers
from tests.simulation.helpers.queues import SOURCE, with_queue
from tests.simulation.helpers.security import change_security, log_in_by_token, recorded_groups
from tests.simulation.scenes import acked, batch, founded, leader, produce, replica_of, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_a_failed_watcher_ends_only_its_own_client():
    world = with_queue(founded())
    node, responses = leader(world), {"unlucky": [], "denied": [], ADMIN: []}
    with bug(AmqpConnection, "_on_permissions_changed"):
        amqp = AmqpClient(world, node)
        amqp.principal = ADMIN
        amqp.open()
    for number, (user, got) in enumerate(responses.items(), 1):
        stream = QueuesApi(node.api).work(RequestContext("grpc", user), got.append)
        stream.on_request(pb.WorkRequest(open={"source": SOURCE, "worker_id": number}, credit=5))
    acls = [acl_to_wire(acl) for user in ("unlucky", ADMIN) for acl in Acl.for_role(user, "admin", name="*")]
    with bug(Authorizer, "check_queue", lambda _, caller, *__: caller.principal == "unlucky"):
        change_security(world, {"acls": acls})
    acked(world, produce(node, batch([b"a", b"b", b"c"])))
    world.run(1)
    assert amqp.closed
    assert [got[-1].error.code for got in responses.values()] == [pb.UNKNOWN, pb.NOT_AUTHORIZED, pb.OK]
    assert [sum(len(one.deliveries.records) for one in got) for got in responses.values()] == [0, 0, 3]


def test_background_work_is_reported_and_resumes(request):
    request.addfinalizer((runner := asyncio.Runner()).close)
    world, _ = with_topic()
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    times = ages.AppendTimes(node.broker.context.cold._cold, node.broker.context.supervisor)

    async def read_age():
        with mock.patch.object(ages, "cached_records", return_value=[]):
            times.want(replica_of(node), 0)
        asyncio.get_running_loop().call_soon(world.run, 2)
        return await times.find()

    with (
        bug(ages, "_read"),
        bug(AuditLog, "_summarize"),
        mock.patch.object(AuditLog, "groups_recorded", side_effect=SeededBug),
    ):
        node.api.access.audit.refusal(RequestContext("grpc"), "login_failed")
        log_in_by_token(node, "a", valid_seconds=100, stores_route=True)
        assert not runner.run(read_age())
    assert len(failures(world)) == 3
    log_in_by_token(node, "b", valid_seconds=100)
    assert recorded_groups(world) == "ab"
    assert runner.run(read_age())
    recovers(world)
