"""Each operation that can wait is refused if its caller loses the permission meanwhile.

Two users make the same requests, which are all held. One user is denied everything, and then the requests go on.

The functions `on_...` return the cases for one node. Each is (the operations of `RULES` that it covers, separated by
spaces; a function `start(api, caller, reply)` that makes the request).
"""

from functools import partial

import pytest

from quorumlog.node.api import queues
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.kafka.cluster import KafkaClusterApi
from quorumlog.node.api.kafka.producers import KafkaProducersApi
from quorumlog.node.api.kafka.share_groups import ShareGroupsApi
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.api.rules import LOGGED_IN, PUBLIC, RULES
from quorumlog.node.api.transactions import TransactionsApi
from quorumlog.node.broker.scheduling.runner import TimerRunner
from quorumlog.node.groups.kafka.errors import GroupError
from quorumlog.node.listeners.grpc.unary_calls import unary_calls
from quorumlog.node.queues.requests import calls
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto import mqtt_admin_pb2 as ma
from quorumlog.proto.internal_pb2 import NodeDescriptor, ShareGroupRequest
from quorumlog.proto.rows import NO_RECORD
from tests.simulation.helpers.kafka import at_coordinator
from tests.simulation.permission_scene import ANN, Scene
from tests.simulation.scenes import acked, answer, batch, leader, produce, replica_of

ACTS_AT_ONCE = """
    init_cluster recover transfer_leadership close_connection import_log locate_partition monitor check_health
    describe_node_configs alter_node_configs describe_group_configs find_coordinator find_transaction_coordinator
    init_transactions end_transaction settle cancel_job purge_queue resolve join_group sync_group heartbeat leave_group
    resume_queue
"""
"""On their leader, these act as soon as they are checked. A write that waits for its commit is not taken back."""
FURTHER_CHECKS = "describe_exchange consume_exchange handle_any_timer route_to_any_topic alter_queue_tags share_session"
"""Operations without a wait of their own: other requests check them on the way."""

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

TOPIC = {"topic": "t"}
QUEUE = {"queue": "t"}
END = {"topic": "t", "offset": 2}
"""The offset after the two visible records of `t`, where a reader has to wait."""


def rpc(name, request):
    """The `start` of a unary gRPC call. Each caller sends its own copy of the request."""

    def start(api, caller, reply):
        (method,) = (methods[name] for methods in unary_calls(api).values() if name in methods)
        method(caller, type(request).FromString(request.SerializeToString()), reply)

    return start


def kafka(api_type, method, *arguments):
    """The `start` of a call that the Kafka listener makes."""
    return lambda api, caller, reply: getattr(api_type(api, caller), method)(*arguments, reply)


def amqp(**change):
    """The `start` of a change of the AMQP topology."""
    return rpc("ChangeAmqpTopology", pb.ChangeAmqpTopologyRequest(**change))


def subscribe(api, caller, reply):
    api.subscribe(caller, reply).on_request(pb.SubscribeRequest(open={"partitions": [END], "credit_bytes": 1000}))


def work(api, caller, reply):
    opening = {"source": QUEUE, "worker_id": ord(caller.principal[0])}  # another id for each user
    QueuesApi(api).work(caller, reply).on_request(pb.WorkRequest(open=opening))


def group_session(api, caller, reply):
    api.group_session(caller, reply, lambda: None).on_request(pb.GroupRequest(join={"group": "g", "topics": ["t"]}))


def checks(api, caller, reply):
    rpc("Checks", pb.ChecksRequest(checker=caller.principal))(api, caller, reply)


def create_topic(api, caller, reply):
    api.create_topic(caller, pb.CreateTopicRequest(name="t"), reply)


def delete_topic(api, caller, reply):
    api.delete_topic(caller, pb.DeleteTopicRequest(name="no"), reply)


def add_node(api, caller, reply):
    """Its listener first dials the new node, which a simulated cluster cannot do."""
    with api.serving(caller, "add_node") as broker:
        broker.parts.members.add_node(NodeDescriptor(node_id=9), reply, validate_only=True)


def on_any_node():
    exchange = {"name": "e", "type": "direct"}
    binding = {"source": "amq.direct", "destination": "t"}
    unknown = {"partition": {"topic_id": bytes(range(16))}}
    return [
        ("metadata", rpc("Metadata", pb.MetadataRequest(topics=["t", "unknown"]))),
        ("describe_topic", rpc("DescribeTopic", pb.DescribeTopicRequest(name="unknown"))),
        ("list_queues", rpc("ListQueues", pb.ListQueuesRequest(name="t"))),
        ("create_queue", rpc("CreateQueue", pb.CreateQueueRequest(name="new"))),
        ("attach_queue consume", rpc("CreateQueue", pb.CreateQueueRequest(name="attached", topic="keys"))),
        ("alter_queue", rpc("AlterQueue", pb.AlterQueueRequest(name="unknown"))),
        ("delete_queue", rpc("DeleteQueue", pb.DeleteQueueRequest(name="unknown"))),
        ("redrive_queue", rpc("RedriveQueue", pb.RedriveQueueRequest(queue="t"))),
        ("describe_security", rpc("DescribeSecurity", pb.DescribeSecurityRequest())),
        ("export_credentials", rpc("DescribeSecurity", pb.DescribeSecurityRequest(with_credentials=True))),
        ("alter_security", rpc("AlterSecurity", pb.AlterSecurityRequest())),
        ("describe_quotas", rpc("DescribeQuotas", pb.DescribeQuotasRequest())),
        ("alter_quotas", rpc("AlterQuotas", pb.AlterQuotasRequest())),
        ("export_cluster", rpc("ExportCluster", bp.ExportClusterRequest())),
        ("list_mqtt_sessions", rpc("ListSessions", ma.ListSessionsRequest())),
        ("end_mqtt_sessions", rpc("EndSessions", ma.EndSessionsRequest(selector={}))),
        ("list_mqtt_retained", rpc("ListRetained", ma.ListRetainedRequest())),
        ("clear_mqtt_retained", rpc("ClearRetained", ma.ClearRetainedRequest(selector={}))),
        ("describe_mirror", rpc("DescribeMirror", mp.DescribeMirrorRequest())),
        ("run_mirror", rpc("MirrorOffsets", pb.CommitOffsetsRequest(group="g", offsets=[unknown]))),
        ("change_virtual_host", rpc("ChangeVirtualHost", pb.ChangeVirtualHostRequest(name="new"))),
        ("declare_exchange", amqp(declare_exchange=exchange)),
        ("delete_exchange", amqp(delete_exchange="unknown")),
        ("bind_queue bind_source", amqp(bind=binding)),
        ("change_policy", amqp(delete_policy="unknown")),
        ("publish", rpc("PublishAmqp", pb.PublishAmqpRequest(exchange="amq.fanout"))),
        ("status", kafka(KafkaClusterApi, "quorum")),
        ("reassign", kafka(KafkaClusterApi, "reassign", pb.PartitionPlacement(topic="unknown"))),
        ("alter_group_configs", kafka(ShareGroupsApi, "configure", ShareGroupRequest(group="shared"), False)),
        ("create_topic", create_topic),
        ("delete_topic", delete_topic),
        (
            "add_to_transaction produce commit_offsets",
            rpc("AddToTransaction", pb.AddToTransactionRequest(partitions=[{"topic": "unknown"}], groups=["g"])),
        ),
    ]


def on_the_controller():
    return [
        ("create_topic", rpc("CreateTopic", pb.CreateTopicRequest(name="t"))),
        ("alter_topic", rpc("AlterTopic", pb.AlterTopicRequest(name="unknown"))),
        ("add_partitions", rpc("AddPartitions", pb.AddPartitionsRequest(name="unknown"))),
        ("delete_topic", rpc("DeleteTopic", pb.DeleteTopicRequest(name="unknown"))),
        ("upgrade_cluster", rpc("UpgradeCluster", pb.UpgradeClusterRequest())),
        ("add_node", add_node),
        ("remove_node", rpc("RemoveNode", pb.RemoveNodeRequest(node_id=9))),
        ("drain_node", rpc("DrainNode", pb.DrainNodeRequest(node_id=9))),
        ("reassign", rpc("Reassign", pb.ReassignRequest(validate_only=True))),
        ("import_cluster", rpc("ImportCluster", bp.ImportClusterRequest())),
        ("record_backup", rpc("RecordBackup", bp.RecordBackupRequest())),
        ("change_mirror", rpc("ChangeMirror", mp.ChangeMirrorRequest())),
    ]


def on_the_queues_leader(replica):
    last = {"index": replica.applied, "term": replica.log.term(replica.applied)}
    export = bp.ExportLogRequest(
        group_id=replica.group_id, first_index=replica.applied, last_index=replica.applied, checkpoint=last
    )
    return [
        ("fetch", rpc("Fetch", pb.FetchRequest(partitions=[END], min_bytes=1, max_wait_ms=2000))),
        ("subscribe", subscribe),
        ("list_offsets", rpc("ListOffsets", pb.ListOffsetsRequest(partitions=[TOPIC | {"latest": True}]))),
        ("delete_records", rpc("DeleteRecords", pb.DeleteRecordsRequest(topic="t"))),
        ("describe_readers", rpc("DescribeReaders", pb.DescribeReadersRequest(topic="t", partition=0))),
        ("delete_topic", rpc("PreviewLoss", pb.PreviewLossRequest(delete_topic={"name": "t"}))),
        ("describe_producers", kafka(KafkaProducersApi, "partition", "t", 0)),
        ("list_schedules", rpc("ListSchedules", pb.ListSchedulesRequest(topic="t"))),
        ("list_delayed", rpc("ListDelayed", pb.ListDelayedRequest(topic="t"))),
        ("checkpoint", rpc("Checkpoint", bp.CheckpointRequest(group_id=replica.group_id))),
        ("export_log", rpc("ExportLog", export)),
        ("checks", checks),
        ("work", work),
        ("receive", rpc("Receive", pb.ReceiveRequest(source=QUEUE, max_wait_ms=2000))),
        ("watch_queue", rpc("WatchQueue", pb.WatchQueueRequest(queue="t", max_wait_ms=2000))),
        ("peek_queue", rpc("PeekQueue", pb.PeekQueueRequest(source=QUEUE))),
        ("describe_queue", rpc("DescribeQueue", pb.QueuePartition(queue="t"))),
    ]


def on_the_groups_coordinator():
    return [
        ("group_session", group_session),
        ("fetch_offsets", rpc("FetchOffsets", pb.FetchOffsetsRequest(group="g"))),
        ("describe_group", rpc("DescribeGroup", pb.DescribeGroupRequest(group="g"))),
        ("list_groups", rpc("ListGroups", pb.ListGroupsRequest())),
        ("describe_group", kafka(ShareGroupsApi, "describe", "g")),
        ("delete_offsets", kafka(ShareGroupsApi, "delete_offsets", "g", [])),
        ("commit_offsets", kafka(ShareGroupsApi, "reset", "g", {})),
    ]


def is_refusal(operations, replies):
    """Listings leave out what is refused. A Kafka group's client is made to ask again, and then learns the code."""
    if operations == "list_groups":
        return any(not one.groups for one in replies)
    if operations == "checks":
        return any(not one.records for one in replies)
    return any(code in repr(replies) for code in ("NOT_AUTHORIZED", repr(GroupError.NOT_COORDINATOR)))


def hold(scene, monkeypatch):
    """Hold every request to the controller, confirmation of a leader and read of a partition.

    Returns a function that lets them all go on.
    """
    world = scene.world
    held = []

    def holding(broker, method):
        return lambda *arguments: held.append(partial(broker.context.containment.bind(method), *arguments))

    def release():
        monkeypatch.undo()
        for go_on in held:
            go_on()
        for node in world.nodes.values():
            node.pump()

    for broker in (node.broker for node in world.nodes.values()):
        leaders = [(one.replica, "read_index") for one in broker.context.leaders.serving.values()]
        for owner, name in [(broker.cluster, "_forward"), (broker.context.cold, "submit"), *leaders]:
            monkeypatch.setattr(owner, name, holding(broker, getattr(owner, name)))
    for owner, name in (calls, "peek"), (queues, "describe"), (TimerRunner, "load"):
        monkeypatch.setattr(owner, name, holding(scene.home.broker, getattr(owner, name)))
    return release


def test_a_permission_that_is_revoked_while_a_request_waits(monkeypatch):
    scene = Scene()
    world = scene.world
    # What the cases need: a compacted topic, a queue with no message ready, half messages, groups and coordinators.
    keys = pb.CreateTopicRequest(name="keys", partitions=1, configs={"cleanup.policy": "compact"})
    assert not answer(world, scene.call(scene.controller.api.create_topic, keys)).error.code
    jobs = pb.CreateQueueRequest(name="jobs", policy={"remember_ms": 60_000, "dead_letters": ""})
    assert not answer(world, scene.call(QueuesApi(scene.controller.api).change_queue, jobs)).error.code
    acked(world, produce(scene.home, batch([b"one", b"two"])))
    receive = pb.ReceiveRequest(source=QUEUE, max_messages=2, max_wait_ms=1000)
    assert answer(world, scene.call(QueuesApi(scene.home.api).receive, receive)).deliveries.records
    for user in "ann", "bob":
        half = {"batch": batch([b"half"]), "checker": user, "check_after_ms": 1}
        acked(world, scene.call(scene.home.api.produce, pb.ProduceRequest(batches=[TOPIC | {"delayed": half}])))
    coordinator = at_coordinator(world, "g").node
    commit = pb.CommitOffsetsRequest(group="g", offsets=[{"partition": TOPIC}])
    assert not answer(world, scene.call(coordinator.api.commit_offsets, commit)).error.code
    lookup = pb.LookupRequest(topic="keys", keys=[b"k"], known_offsets=[NO_RECORD], max_wait_ms=2000)
    find_job = pb.FindJobsRequest(source={"queue": "jobs"}, ids=[b"a"], max_wait_ms=2000)
    init = pb.InitTransactionsRequest(transactional_id="x")
    scene.call(TransactionsApi(scene.third.api).init, init)  # creates __transactions
    world.run(3)
    transactions_coordinator = scene.third.broker.parts.transactions.find_coordinator("x").coordinator
    sharing = at_coordinator(world, "s").node
    ShareGroupsApi(sharing.api, ANN).reset("s", {}, lambda _: None)
    sharing.pump()
    table = [
        (sharing, [("delete_group", rpc("DeleteGroup", pb.DeleteGroupRequest(group="s")))]),
        (
            world.nodes[transactions_coordinator.node_id],
            [("list_transactions", kafka(KafkaProducersApi, "transaction", "x"))],
        ),
        (scene.third, on_any_node()),
        (scene.controller, on_the_controller()),
        (scene.home, on_the_queues_leader(replica_of(scene.home))),
        (leader(world, topic="keys"), [("lookup", rpc("Lookup", lookup))]),
        (leader(world, topic="jobs"), [("find_job", rpc("FindJobs", find_job))]),
        (coordinator, on_the_groups_coordinator()),
    ]
    world.run(1)

    release = hold(scene, monkeypatch)
    cases = []  # (operations, ann's replies, bob's replies)
    scene.begin_denial()  # changes on the controller wait for their turn behind it
    for node, rows in table:
        for operations, start in rows:
            replies = {"ann": [], "bob": []}
            for user, got in replies.items():
                start(node.api, RequestContext("grpc", user), got.append)
            cases.append((operations, replies["ann"], replies["bob"]))
        node.pump()
    assert [operations for operations, ann, _ in cases if is_refusal(operations, ann)] == []
    apis = [node.api for node in world.nodes.values()]
    world.run_until(lambda: not any(api.access.allows(ANN, "fetch", "t") for api in apis), 1, "no denial")
    release()
    world.run(10)

    assert [(operations, ann) for operations, ann, _ in cases if not is_refusal(operations, ann)] == []
    assert [(operations, bob) for operations, _, bob in cases if is_refusal(operations, bob)] == []
    # Every operation that needs a permission has a case, or is listed as one that cannot wait.
    tested = " ".join([ACTS_AT_ONCE, FURTHER_CHECKS, *(operations for operations, _, _ in cases)]).split()
    assert {operation for operation, rule in RULES.items() if rule not in (PUBLIC, LOGGED_IN)} == set(tested)
