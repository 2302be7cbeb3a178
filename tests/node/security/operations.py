"""Every operation of every protocol, and the permissions that it needs.

GRPC and KAFKA map an operation to (its request's fields, *its permissions). A row of AMQP is (a method of pika's
channel, its arguments, *its permissions). A permission is "OPERATION KIND NAME", as `acl_of` in site.py reads it.
Without NAME, it covers all of that kind. A row with only fields, such as `({},)`, needs no permission.

test_matrix.py creates what the requests name: the topic t, the queue q, the queue on-t that is attached to t, the
group g, the exchange e, and the transactional ids x and open. For gRPC and Kafka, other names need not exist, because
an answer such as "not found" also shows that the request was allowed.

Two things lead to t, so using them can need a permission on t too:
- The queue on-t keeps its messages in t.
- The exchange e is bound with the key t to ql.topics, the exchange that writes to the topic which the key names.
"""

from tests.node.listeners.kafka.batches import batch_of, fetch_fields, produce_fields
from tests.node.listeners.kafka.wire import BY_NAME

ADMIN = "alter cluster"
VIEW = "describe cluster"
# Fields that many requests share.
T = {"topic": "t"}
Q = {"queue": "q"}
G = {"group": "g"}
X = {"transactional_id": "x"}
BATCHES = {"batches": [T | {"rows": {"records": [{"value": b"v"}]}}]}
GRPC = {
    "Hello": ({"protocol_version": 1},),
    "WhoAmI": ({},),
    "RenewLogin": ({},),
    "Metadata": ({"topics": ["t"]}, "describe topic t"),
    "Produce": (BATCHES, "write topic t"),
    "ProduceOnce": (BATCHES, "write topic t"),
    "Publish": (T | {"messages": [{"value": b"v"}], "request_id": "id"}, "write topic t"),
    "Consume": (T | {"group": "streams"}, "read group streams", "read topic t"),
    "GetJob": (Q | {"job_id": "id"}, "read topic q"),
    "WaitJob": (Q | {"job_id": "id"}, "read topic q"),
    "CancelJob": (Q | {"job_id": "id"}, "read topic q"),
    "Fetch": ({"partitions": [T]}, "read topic t"),
    "Subscribe": ({"open": {"partitions": [T], "credit_bytes": 1}}, "read topic t"),
    "Lookup": (T | {"keys": [b"k"]}, "read topic t"),
    "ListOffsets": ({"partitions": [T | {"latest": True}]}, "describe topic t"),
    "InitProducer": ({},),
    "DescribeActivity": ({"queues": True, "connections": True, "consumers": True}, "describe topic on-t"),
    "CloseConnection": ({},),
    "FindCoordinator": (G, "describe group g"),
    "GroupSession": ({"join": {"group": "joined", "topics": ["t"]}}, "read group joined", "read topic t"),
    "CommitOffsets": (G | {"offsets": [{"partition": T}]}, "read group g", "read topic t"),
    "FetchOffsets": (G | {"partitions": [T]}, "describe group g", "describe topic t"),
    "ListGroups": ({}, "describe group g"),
    "DescribeGroup": (G, "describe group g"),
    "DeleteOffsets": ({"group": "old", "topic": "t"}, "delete group old"),
    "DeleteGroup": ({"group": "old"}, "delete group old"),
    "CreateTopic": ({"name": "new"}, "create topic new"),
    "AlterTopic": ({"name": "t", "reset": ["retention.ms"]}, "alter-configs topic t"),
    "DeleteTopic": ({"name": "new"}, "delete topic new"),
    "AddPartitions": ({"name": "t", "total": 1}, "alter topic t"),
    "DeleteRecords": (T, "delete topic t"),
    "DescribeReaders": ({"topic": "t"}, "describe topic t"),
    "PreviewLoss": ({"delete_topic": {"name": "t"}}, "delete topic t"),
    "DescribeTopic": ({"name": "t"}, "describe-configs topic t"),
    **dict.fromkeys(["Status", "DescribeSecurity", "DescribeQuotas"], ({}, VIEW)),
    **dict.fromkeys(["InitCluster", "UpgradeCluster", "TransferLeadership", "Recover", "AddNode"], ({}, ADMIN)),
    **dict.fromkeys(["RemoveNode", "DrainNode", "Reassign", "AlterSecurity", "AlterQuotas"], ({}, ADMIN)),
    "ChangeVirtualHost": ({"name": "v"}, ADMIN),
    **dict.fromkeys(["ExportCluster", "Checkpoint", "ExportLog", "ImportCluster", "ImportLog"], ({}, ADMIN)),
    "RecordBackup": ({}, ADMIN),
    "ListSessions": ({}, VIEW),
    "EndSessions": ({"selector": {}}, ADMIN),
    "ListRetained": ({}, "read topic mqtt"),
    "ClearRetained": ({"selector": {}}, "delete topic mqtt"),
    "DescribeMirror": ({}, VIEW),
    **dict.fromkeys(["ChangeMirror", "MirrorLog", "MirrorOffsets", "MirrorGroups"], ({}, ADMIN)),
    "CreateQueue": ({"name": "n"} | T, "create topic n", "create topic n.dead", "read topic t", "alter topic t"),
    "AlterQueue": (
        {"name": "on-t", "policy": {"dead_letters": "q"}, "fields": ["dead_letters"]},
        "alter-configs topic on-t",
        "read topic on-t",
        "alter-configs topic t",
        "read topic t",
        "write topic q",
    ),
    "DeleteQueue": ({"name": "n"}, "delete topic n"),
    "ListQueues": ({}, "describe topic on-t"),
    "ChangeAmqpTopology": ({"declare_exchange": {"name": "by-grpc", "type": "direct"}}, "create exchange by-grpc"),
    "PublishAmqp": ({"exchange": "e"}, "write exchange e"),
    "DescribeAmqp": ({}, "describe exchange e"),
    "Work": ({"open": {"source": {"queue": "on-t"}, "worker_id": 1}}, "read topic on-t", "read topic t"),
    **dict.fromkeys(
        ["Receive", "Settle", "PeekQueue"], ({"source": {"queue": "on-t"}}, "read topic on-t", "read topic t")
    ),
    "FindJobs": ({"source": Q, "ids": [b"a"], "cancel": True}, "read topic q"),
    "WatchQueue": ({"queue": "on-t"}, "read topic on-t", "read topic t"),
    "DescribeQueue": (Q, "describe topic q"),
    "PurgeQueue": (Q, "read topic q", "delete topic q"),
    "ResumeQueue": ({"source": Q}, "alter-configs topic q"),
    "RedriveQueue": (Q | {"to": "t"}, "read topic q", "read topic q.dead", "write topic t"),
    "Resolve": (T | {"delete_schedule": "s"}, "write topic t"),
    "ListDelayed": (T, "describe topic t"),
    "ListSchedules": (T, "describe topic t"),
    "FindSchedules": ({}, "describe topic t"),
    "Checks": ({"checker": "c"}, "alter topic t"),
    "Inbox": ({"inbox_id": bytes(16)},),
    "Reply": ({},),
    "InitTransactions": (X, "write transactional-id x"),
    "AddToTransaction": (
        X | {"partitions": [T], "groups": ["g"]},
        "write transactional-id x",
        "write topic t",
        "read group g",
    ),
    "EndTransaction": (X, "write transactional-id x"),
    "ListTransactions": ({}, "describe transactional-id open"),
}

GID = {"group_id": "g"}
TOPICS = {"topics": [{"name": "t", "partitions": [{}]}]}
# In Kafka's codes, resource type 2 is a topic. The ACL allows (3) reading (3) the literal (3) name.
CONFIGS = {"resources": [{"resource_type": 2, "resource_name": "t"}]}
ACL = {"resource_type": 2, "resource_name": "t", "resource_pattern_type": 3, "operation": 3, "permission_type": 3}
KAFKA = {
    "ApiVersions": ({},),
    "SaslHandshake": ({"mechanism": "PLAIN"},),
    "SaslAuthenticate": ({},),
    "DescribeCluster": ({},),
    **dict.fromkeys([f"{verb}DelegationToken" for verb in ("Create", "Renew", "Expire", "Describe")], ({},)),
    **dict.fromkeys(["UnregisterBroker", "AddRaftVoter", "RemoveRaftVoter"], ({},)),
    **dict.fromkeys(["DescribeLogDirs", "ListPartitionReassignments", "DescribeQuorum"], ({}, VIEW)),
    **dict.fromkeys(["AlterPartitionReassignments", "ElectLeaders"], ({}, ADMIN)),
    "AlterReplicaLogDirs": ({"dirs": [{"topics": [{"name": "t", "partitions": [0]}]}]}, ADMIN),
    "ListConfigResources": ({}, "describe-configs cluster"),
    "DescribeTopicPartitions": ({"topics": [{"name": "t"}]}, "describe topic t"),
    "DescribeProducers": ({"topics": [{"name": "t", "partition_indexes": [0]}]}, "read topic t"),
    "DescribeTransactions": ({"transactional_ids": ["open"]}, "describe transactional-id open"),
    "ListTransactions": ({}, "describe transactional-id open"),
    "Metadata": ({"topics": [{"name": "auto"}]}, "describe topic auto", "create topic auto"),
    "Produce": (produce_fields("t", batch_of()), "write topic t"),
    "Fetch": (fetch_fields("t"), "read topic t"),
    "ListOffsets": (TOPICS, "describe topic t"),
    "OffsetForLeaderEpoch": ({"topics": [T | {"partitions": [{}]}]}, "describe topic t"),
    "InitProducerId": (X | {"transaction_timeout_ms": 1000}, "write transactional-id x"),
    "AddPartitionsToTxn": (
        {"v3_and_below_transactional_id": "x", "v3_and_below_topics": [{"name": "t", "partitions": [0]}]},
        "write transactional-id x",
        "write topic t",
    ),
    "AddOffsetsToTxn": (X | GID, "write transactional-id x", "read group g"),
    "EndTxn": (X, "write transactional-id x"),
    "DescribeConfigs": (CONFIGS, "describe-configs topic t"),
    **dict.fromkeys(["AlterConfigs", "IncrementalAlterConfigs"], (CONFIGS, "alter-configs topic t")),
    "CreateTopics": ({"topics": [{"name": "k", "num_partitions": 1, "replication_factor": 1}]}, "create topic k"),
    "DeleteTopics": ({"topics": [{"name": "k"}]}, "delete topic k"),
    "DeleteRecords": (TOPICS, "delete topic t"),
    "CreatePartitions": ({"topics": [{"name": "t", "count": 2}], "validate_only": True}, "alter topic t"),
    **dict.fromkeys(["DescribeAcls", "DescribeUserScramCredentials", "DescribeClientQuotas"], ({}, VIEW)),
    "CreateAcls": ({"creations": [ACL | {"principal": "User:u", "host": "*"}]}, ADMIN),
    "DeleteAcls": ({"filters": [{}]}, ADMIN),
    "AlterUserScramCredentials": ({"deletions": [{"name": "u", "mechanism": 1}]}, ADMIN),
    "AlterClientQuotas": ({"entries": [{"entity": [{"entity_type": "user", "entity_name": "u"}]}]}, ADMIN),
    # Key type 1 is a transactional id.
    "FindCoordinator": ({"key_type": 1, "coordinator_keys": ["x"]}, "describe transactional-id x"),
    **dict.fromkeys(["JoinGroup", "SyncGroup", "Heartbeat", "LeaveGroup"], (GID, "read group g")),
    "ConsumerGroupHeartbeat": (GID | {"subscribed_topic_names": ["t"]}, "read group g", "describe topic t"),
    **dict.fromkeys(["OffsetCommit", "TxnOffsetCommit"], (GID | TOPICS, "read group g", "read topic t")),
    "OffsetFetch": (
        {"groups": [GID | {"topics": [{"name": "t", "partition_indexes": [0]}]}]},
        "describe group g",
        "describe topic t",
    ),
    "OffsetDelete": ({"group_id": "old"} | TOPICS, "delete group old", "read topic t"),
    "ListGroups": ({}, "describe group g"),
    "DeleteGroups": ({"groups_names": ["old"]}, "delete group old"),
    "DescribeGroups": ({"groups": ["g"]}, "describe group g"),
    **dict.fromkeys(["ConsumerGroupDescribe", "ShareGroupDescribe"], ({"group_ids": ["g"]}, "describe group g")),
    "ShareGroupHeartbeat": (GID | {"subscribed_topic_names": ["t"]}, "read group g", "describe topic t"),
    **dict.fromkeys(["ShareFetch", "ShareAcknowledge"], (GID, "read group g")),  # topics: test_share_groups.py
    "DescribeShareGroupOffsets": (
        {"groups": [GID | {"topics": [{"topic_name": "t", "partitions": [0]}]}]},
        "describe group g",
        "describe topic t",
    ),
    "AlterShareGroupOffsets": ({"group_id": "s", "topics": [{"topic_name": "t"}]}, "read group s", "read topic t"),
    "DeleteShareGroupOffsets": ({"group_id": "s", "topics": [{"topic_name": "t"}]}, "delete group s", "read topic t"),
}


def dead_letters(queue, exchange, key=None):
    """The start of a row that declares a queue with a dead-letter exchange."""
    arguments = {"x-dead-letter-exchange": exchange} | ({"x-dead-letter-routing-key": key} if key else {})
    fields = {"queue": queue, "exclusive": True, "arguments": arguments}
    return "queue_declare", fields, f"create topic {queue}", f"read topic {queue}"


def alternate(name, other):
    """The start of a row that declares an exchange, with `other` as its alternate exchange."""
    fields = {"exchange": name, "arguments": {"alternate-exchange": other}}
    return "exchange_declare", fields, f"create exchange {name}", f"read exchange {name}"


def publish(exchange, key):
    """The start of a row that publishes a message."""
    return "basic_publish", {"exchange": exchange, "routing_key": key, "body": b"v"}


E = {"exchange": "e"}
TO_CONNECT = "describe exchange amq.direct"
"""A permission that no row needs. A user without any could not open an AMQP connection."""
AMQP = [
    ("exchange_declare", E, "describe exchange e"),
    ("exchange_declare", E | {"passive": True}, "describe exchange e"),
    ("exchange_declare", {"exchange": "e1"}, "create exchange e1"),
    (*alternate("e2", "e"), "write exchange e"),
    (*alternate("e3", ""), "write topic"),
    ("exchange_delete", {"exchange": "e1"}, "delete exchange e1"),
    ("exchange_bind", {"source": "e", "destination": "amq.topic"}, "read exchange e", "write exchange amq.topic"),
    ("exchange_unbind", {"source": "e", "destination": "amq.topic"}, "read exchange e", "write exchange amq.topic"),
    ("exchange_bind", {"source": "e", "destination": "ql.topics"}, "read exchange e", "write topic"),
    ("queue_declare", Q | {"durable": True}, "describe topic q"),
    ("queue_declare", Q | {"passive": True}, "describe topic q"),
    ("queue_declare", {"queue": "q1"}, "create topic q1"),
    ("queue_declare", {"queue": "", "exclusive": True}),
    (*dead_letters("q2", "e"), "write exchange e"),
    (*dead_letters("q3", "", "on-t"), "write topic on-t", "write topic t"),
    (*dead_letters("q4", "ql.topics", "t"), "write topic t"),
    (*dead_letters("q5", "ql.topics"), "write topic"),
    ("queue_bind", E | {"queue": "on-t"}, "read exchange e", "write topic on-t", "write topic t"),
    ("queue_unbind", E | Q, "read exchange e", "write topic q"),
    ("queue_purge", Q, "read topic q", "delete topic q"),
    ("queue_delete", {"queue": "q1"}, "delete topic q1"),
    (*publish("e", "k"), "write exchange e"),
    (*publish("e", "t"), "write exchange e", "write topic t"),
    (*publish("", "on-t"), "write topic on-t", "write topic t"),
    (*publish("ql.topics", "t"), "write topic t"),
    ("basic_get", {"queue": "on-t"}, "read topic on-t", "read topic t"),
    ("basic_consume", Q | {"on_message_callback": print}, "read topic q"),
]


def leaves(value, suffix="", key=""):
    """The values in a response whose keys end with `suffix`, at any depth. `key` is the one that `value` has."""
    if isinstance(value, dict):
        return [leaf for name, one in value.items() for leaf in leaves(one, suffix, name)]
    if isinstance(value, list | tuple):
        return [leaf for one in value for leaf in leaves(one, suffix, key)]
    return [value] if key.endswith(suffix) else []


def kafka_version(name):
    """The newest version that most clients send, and that names topics rather than their ids."""
    return 3 if name == "AddPartitionsToTxn" else min(12, BY_NAME[name].versions[1])
