"""Metadata and DescribeTopicPartitions: brokers, topics and leaders. Metadata also creates topics on first use."""

import logging
from base64 import urlsafe_b64encode
from collections.abc import Callable, Container
from functools import partial
from math import inf
from typing import Final

from quorumlog.common.acls import WILDCARD
from quorumlog.node.api.context import RequestRejected
from quorumlog.node.api.discovery import (
    ListenerEndpoint,
    confirmed_epoch,
    contact_of,
    has_connected,
    listed_for_kafka,
    replica_sets,
    serves_any_topic,
    stale_view,
    topic_names,
)
from quorumlog.node.listeners.kafka.call import Api, Call
from quorumlog.node.listeners.kafka.codec import Message
from quorumlog.node.listeners.kafka.errors import Code, code_of, text_of
from quorumlog.node.listeners.kafka.layout import NO_UUID
from quorumlog.node.metadata import mqtt_topics
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import is_internal

log = logging.getLogger(__name__)

NEW_TOPIC_WAIT_SECONDS: Final = 2.0
SETTLING_WAIT_SECONDS: Final = 5.0
"""The longest wait for metadata and leaders after a start, or after a change of contact with the majority."""
LEAVING_SECONDS: Final = 1.0
"""librdkafka repeats a listing of all topics elsewhere if it drops an unlisted node, but not if that closes first."""
AUTO_CREATES_PER_SECOND: Final = 20
POLL_SECONDS: Final = 0.025
POLL_SECONDS_MAX: Final = 0.5
KAFKA_INTERNAL_TOPICS: Final = ("__consumer_offsets", "__transaction_state", "__share_group_state")
"""Never created on first use: a lag monitor would read the empty topic, and report that all is well."""

# Each of these saves librdkafka a wait for its once-a-second topic scan after a leader has died.
DETECTION_SECONDS: Final = 0.03
"""A client can notice a dead node before this one does, so a refresh waits this long, at most once a second."""
ELECTION_WAIT_SECONDS: Final = 0.4
LOST_BROKER_SECONDS: Final = 3.0
"""How long a dead node stays listed. librdkafka forgets a new leader that arrives with the old one's removal.

A starting node lists all its peers until this long after the first one connects. Otherwise clients would ask only this
node for groups.
"""


def cluster_id_text(cluster_id: bytes) -> str:
    """The cluster id as Kafka writes it."""
    return urlsafe_b64encode(cluster_id).rstrip(b"=").decode()


def controller_id(call: Call, cluster: pb.MetadataResponse, brokers: Container[int]) -> int:
    """The node to send admin requests to. Any node forwards them."""
    return cluster.cluster_leader.node_id if cluster.cluster_leader.node_id in brokers else call.api.host.node_id


def operations_if_asked(call: Call, resource_type: str, name: str = WILDCARD) -> Message:
    """The response's field for the authorized operations on a topic or the cluster."""
    field = f"{resource_type}_authorized_operations"
    return {field: call.authorized_operations(resource_type, name)} if call.request.get(f"include_{field}") else {}


class _Lookup:
    """One Metadata request."""

    def __init__(self, call: Call, reply: Callable[[Message], None]) -> None:
        self._call = call
        self._reply = reply
        self._query = pb.MetadataRequest()
        self._unknown_ids: list[Message] = []
        self._creating: dict[str, Code] = {}
        """What to answer for these topics while they do not exist."""
        self._for_assignment = False
        """librdkafka's share consumer looks up the ids of a new assignment. If it learns their names after `close()`
        has begun, it takes the partitions and never finishes closing. So this answer never waits."""

    def start(self) -> None:
        call = self._call
        topics = self._call.request["topics"]
        self._query.no_topics = topics == [] and call.version > 0
        self._query.topics.extend(one["name"] or "" for one in topics or () if one["topic_id"] == NO_UUID)
        ids = [one["topic_id"] for one in topics or () if one["topic_id"] != NO_UUID]
        self._for_assignment = bool(ids) and call.client.share_member and call.from_librdkafka
        topic_names(call.api, call.context, ids, call.then(self._on_names))

    def _on_names(self, names: dict[bytes, str | pb.Error]) -> None:
        for topic_id, name in names.items():
            if isinstance(name, str):
                self._query.topics.append(name)
            else:
                code = Code.LEADER_NOT_AVAILABLE if name.retriable else Code.UNKNOWN_TOPIC_ID
                if name.code == pb.NOT_AUTHORIZED:
                    code = code_of(name)
                self._unknown_ids.append({"error_code": code, "topic_id": topic_id, "name": None})
        if names:
            self._query.no_topics = not self._query.topics
            self._call.request["allow_auto_topic_creation"] = False
        call = self._call
        due = call.began > call.client.metadata_delayed_at + 1
        if due and self._query.topics and not self._for_assignment and len(call.brokers()) > 1:
            call.client.metadata_delayed_at = call.began
            call.after(DETECTION_SECONDS, self._ask)
        else:
            self._ask()

    def _ask(self) -> None:
        self._call.api.metadata(self._call.context, self._query, self._call.then(self._on_metadata))

    def _ask_again(self, found: pb.MetadataResponse) -> None:
        """Large answers and long waits poll less often, or waiting clients would slow down the elections."""
        call = self._call
        size = sum(len(one.partitions) or 1 for one in found.topics)
        late = call.node.clock.now() - call.began - ELECTION_WAIT_SECONDS
        call.after(max(POLL_SECONDS * (1 + size / 100), min(late, POLL_SECONDS_MAX)), self._ask)

    def _on_metadata(self, found: pb.MetadataResponse) -> None:
        if found.error.code:
            raise RequestRejected(found.error)
        call = self._call
        if not self._query.topics:
            listed_topics = listed_for_kafka(call.api, found.topics)
            del found.topics[:]
            found.topics.extend(listed_topics)
        brokers = self._call.brokers()
        contact = contact_of(self._call.api)
        settling = contact.is_settling and call.node.clock.now() < call.began + SETTLING_WAIT_SECONDS
        if found.stale or not contact.is_current:
            if settling or contact.is_current:
                self._ask_again(found)
            else:
                self._redirect(found, brokers)
            return
        topics = [self._describe(topic, brokers) for topic in found.topics]
        listed = call.brokers(LOST_BROKER_SECONDS)
        waited = call.node.clock.now() - call.began
        leaderless = {topic["name"] for topic in topics if _lacks_leader(topic)}
        creating = waited < NEW_TOPIC_WAIT_SECONDS and any(
            name in self._creating or call.cluster.awaits_first_leader(name) for name in leaderless
        )
        electing = settling or (listed != brokers and waited < ELECTION_WAIT_SECONDS)
        if self._for_assignment:
            if call.number < call.client.share_leave_number:  # it is closing already
                topics = []
        elif creating or (leaderless and electing):
            self._ask_again(found)
            return
        if call.from_java:
            # Its share consumer stays with a dead leader for as long as that is listed.
            listed = {one: listed[one] for one in listed if one in brokers or not has_connected(call.api, one)}
        self._answer(found, listed, controller_id(call, found, brokers), topics)

    def _redirect(self, found: pb.MetadataResponse, brokers: Container[int]) -> None:
        """Answer for a node that is cut off or behind. It describes only the topics that work without the majority.

        Clients replace their list of brokers with each answer. So it lists all its peers, and itself only if needed.
        """
        call = self._call
        contact = contact_of(self._call.api)
        own_id = self._call.api.host.node_id
        topics = [
            self._describe(one, brokers)
            if one.error.code or contact.can_serve(one.topic_id)
            else {"name": one.name, "error_code": Code.LEADER_NOT_AVAILABLE}
            for one in found.topics
        ]
        listed = call.brokers(inf)
        if not serves_any_topic(call.api):
            listed.pop(own_id, None)
        # Other clients take a topic with an error for deleted. They ask another broker if the connection closes.
        asks_again = bool(self._query.topics) and (call.from_librdkafka or call.from_java)
        useful = self._query.no_topics or asks_again or any("partitions" in one for one in topics)
        if not useful and call.from_librdkafka and call.node.clock.now() < call.began + LEAVING_SECONDS:
            call.after(LEAVING_SECONDS, self._ask)
            return
        if not (listed and useful) or (call.client.overdue and any(map(_lacks_leader, topics))):
            raise stale_view(call.api)
        self._answer(found, listed, min(listed, key=lambda one: one in brokers), topics)

    def _answer(
        self, found: pb.MetadataResponse, listed: dict[int, ListenerEndpoint], controller: int, topics: list[Message]
    ) -> None:
        self._reply(
            {
                "brokers": [{"node_id": node_id, **endpoint._asdict()} for node_id, endpoint in listed.items()],
                "cluster_id": cluster_id_text(found.cluster_id),
                "controller_id": controller,
                "topics": topics + self._unknown_ids,
                **operations_if_asked(self._call, "cluster"),
            }
        )

    def _describe(self, topic: pb.TopicMetadata, brokers: Container[int]) -> Message:
        if topic.error.code == pb.UNKNOWN_TOPIC:
            return {"name": topic.name, "error_code": self._auto_create(topic.name)}
        if topic.error.code == pb.NOT_AUTHORIZED:
            return {"name": topic.name, "error_code": code_of(topic.error)}
        if topic.error.code:
            return {"name": topic.name, "error_code": Code.LEADER_NOT_AVAILABLE}
        return {
            "name": topic.name,
            "topic_id": topic.topic_id,
            "is_internal": is_internal(topic.name),
            "partitions": [_describe_partition(self._call, topic.topic_id, one, brokers) for one in topic.partitions],
            **operations_if_asked(self._call, "topic", topic.name),
        }

    def _auto_create(self, name: str) -> Code:
        """Start to create a missing topic, if that is allowed. Returns the error to report meanwhile."""
        call = self._call
        config = self._call.node.config
        if name in KAFKA_INTERNAL_TOPICS or not (
            config.kafka_auto_create_topics and call.request["allow_auto_topic_creation"]
        ):
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        if not call.api.access.allows(call.context, "create_topic", name):
            return code_of(call.api.access.denial(call.context, "create_topic", name))
        recent = call.node.auto_created_at
        now = call.node.clock.now()
        while recent and recent[0] <= now - 1:
            recent.popleft()
        if name not in self._creating and len(recent) < AUTO_CREATES_PER_SECOND:
            recent.append(now)
            self._creating[name] = Code.LEADER_NOT_AVAILABLE
            call.api.create_topic(call.context, self._new_topic(name), partial(self._on_created, name))
        return self._creating.get(name, Code.LEADER_NOT_AVAILABLE)

    def _new_topic(self, name: str) -> pb.CreateTopicRequest:
        """A consumer often starts before the first device. An ordinary topic `mqtt` would lock all devices out."""
        config = self._call.node.config
        if name in mqtt_topics.NEW_CONFIGS and config.mqtt_address:
            return mqtt_topics.new_topic(name)
        return pb.CreateTopicRequest(name=name, partitions=config.kafka_auto_create_partitions)

    def _on_created(self, name: str, response: pb.CreateTopicResponse) -> None:
        error = response.error
        if not error.code:
            log.info("created topic %r on first use by the Kafka client at %s", name, self._call.client_host)
        elif not error.retriable and error.code != pb.TOPIC_EXISTS:
            log.warning("cannot create a topic for the Kafka client at %s: %s", self._call.client_host, text_of(error))
            self._creating[name] = code_of(error)


def _describe_topic_partitions(call: Call) -> None:
    """A Metadata request whose answer comes in pages."""
    cursor = call.request["cursor"] or {"topic_name": "", "partition_index": 0}

    def reply_with_page(found: Message) -> None:
        room = max(1, call.request["response_partition_limit"])
        topics = []
        following = None
        for topic in sorted(found["topics"], key=lambda one: one["name"]):
            if topic["name"] < cursor["topic_name"]:
                continue
            first = max(0, cursor["partition_index"]) if topic["name"] == cursor["topic_name"] else 0
            partitions = topic.get("partitions", [])[first:]
            if room or not partitions:
                topics.append(topic | {"partitions": partitions[:room]})
            if len(partitions) > room:
                following = {"topic_name": topic["name"], "partition_index": first + room}
                break
            room -= len(partitions)
        call.reply({"topics": topics, "next_cursor": following})

    named = [one | {"topic_id": NO_UUID} for one in call.request["topics"]]
    call.request.update(topics=named or None, allow_auto_topic_creation=False, include_topic_authorized_operations=True)
    _Lookup(call, reply_with_page).start()


def _lacks_leader(topic: Message) -> bool:
    return any(one.get("error_code") == Code.LEADER_NOT_AVAILABLE for one in (topic, *topic.get("partitions", ())))


def _describe_partition(
    call: Call, topic_id: bytes, partition: pb.PartitionMetadata, brokers: Container[int]
) -> Message:
    leader = partition.leader
    replicas, in_sync = replica_sets(call.api, topic_id, partition)
    if leader.node_id not in brokers:
        described: Message = {"error_code": Code.LEADER_NOT_AVAILABLE}
    else:
        epoch = confirmed_epoch(call.api, topic_id, partition.partition, leader.leader_epoch)
        described = {"leader_id": leader.node_id, "leader_epoch": epoch}
        if leader.node_id not in replicas:  # the partition is being moved away from it
            replicas.append(leader.node_id)
    return described | {
        "partition_index": partition.partition,
        "replica_nodes": replicas,
        "isr_nodes": [node_id for node_id in replicas if node_id in in_sync and node_id in brokers],
        "offline_replicas": [node_id for node_id in replicas if node_id not in brokers],
    }


APIS: Final = (
    Api(
        key=3,
        name="Metadata",
        versions=(0, 13),
        flexible_from=9,
        request="""
            topics [] null=1+
                topic_id uuid 10+
                name string null=10+
            allow_auto_topic_creation bool 4+ default=true
            include_cluster_authorized_operations bool 8-10
            include_topic_authorized_operations bool 8+
        """,
        response="""
            throttle_time_ms int32 3+
            brokers []
                node_id int32
                host string
                port int32
                rack string 1+ null
            cluster_id string 2+ null
            controller_id int32 1+
            topics []
                error_code int16
                name string null=12+
                topic_id uuid 10+
                is_internal bool 1+
                partitions []
                    error_code int16
                    partition_index int32
                    leader_id int32 default=-1
                    leader_epoch int32 7+ default=-1
                    replica_nodes []int32
                    isr_nodes []int32
                    offline_replicas []int32 5+
                topic_authorized_operations int32 8+ default=-2147483648
            cluster_authorized_operations int32 8-10 default=-2147483648
            error_code int16 13+
        """,
        handle=lambda call: _Lookup(call, call.reply).start(),
    ),
    Api(
        key=75,
        name="DescribeTopicPartitions",
        versions=(0, 0),
        flexible_from=0,
        request="""
            topics []
                name string
            response_partition_limit int32 default=2000
            cursor {} null
                topic_name string
                partition_index int32
        """,
        response="""
            throttle_time_ms int32
            topics []
                error_code int16
                name string null
                topic_id uuid
                is_internal bool
                partitions []
                    error_code int16
                    partition_index int32
                    leader_id int32 default=-1
                    leader_epoch int32 default=-1
                    replica_nodes []int32
                    isr_nodes []int32
                    eligible_leader_replicas []int32 null default=[]
                    last_known_elr []int32 null default=[]
                    offline_replicas []int32
                topic_authorized_operations int32 default=-2147483648
            next_cursor {} null
                topic_name string
                partition_index int32
        """,
        handle=_describe_topic_partitions,
    ),
)
