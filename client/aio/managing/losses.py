"""Asks the cluster what a call would destroy, for the command line and the console.

Each function below `ask_losses` describes the client's call of the same name.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Final

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.managing.amqp import AmqpBinding, AmqpPolicy, binding_request, policy_request
from quorumlog.aio.managing.groups import ask_coordinator
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.arguments import require_queue_name
from quorumlog.core.queues.settings import QueueChanges, to_policy
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb

Call = pb.PreviewLossRequest

ATTEMPT_SECONDS: Final = 12.0
"""A node waits some seconds for partitions without a leader before it tells of them."""
DELETING_CONFIGS: Final = frozenset(
    {"retention.ms", "retention.bytes", "cleanup.policy", "delete.retention.ms", "min.compaction.lag.ms"}
)


async def ask_losses(cluster: Cluster, call: Call, timeout: float) -> list[pb.Loss]:
    """Return what the call would destroy. Raises what the call itself would, as far as that can be told."""

    async def ask(connection: Connection, seconds: float) -> pb.PreviewLossResponse:
        return await connection.admin.PreviewLoss(call, timeout=seconds)

    if group := call.delete_group.group or call.reset_group.group:
        answer = await ask_coordinator(cluster, group, ask, Deadline(timeout))
    else:
        answer = await cluster.ask_anyone(ask, timeout, ATTEMPT_SECONDS)
    return list(answer.losses)


def delete_topic(name: str, topic_id: bytes = b"") -> Call:
    return Call(delete_topic=pb.DeleteTopicRequest(name=name, topic_id=topic_id))


def alter_topic(name: str, configs: Mapping[str, str], reset: Sequence[str]) -> Call:
    return Call(alter_topic=pb.AlterTopicRequest(name=name, set=configs, reset=reset))


def delete_records(topic: str, before: Mapping[int, int]) -> Call:
    return Call(delete_records=Call.Offsets(topic=topic, by_partition=before))


def delete_queue(name: str, queue_id: int = 0) -> Call:
    return Call(delete_queue=pb.DeleteQueueRequest(name=require_queue_name(name), queue_id=queue_id))


def alter_queue(name: str, changes: QueueChanges) -> Call:
    policy, fields = to_policy(changes)
    return Call(alter_queue=pb.AlterQueueRequest(name=require_queue_name(name), policy=policy, fields=fields))


def purge_queue(name: str, *, retrying: bool, delayed: bool) -> Call:
    return Call(purge_queue=Call.Purge(queue=require_queue_name(name), retrying=retrying or delayed, delayed=delayed))


def delete_group(group: str, topic: str | None = None) -> Call:
    if topic == "":  # in the request it would stand for the whole group
        raise InvalidRequest("the topic's name is empty", hint="name a topic, or leave it out to delete the group")
    return Call(delete_group=pb.DeleteOffsetsRequest(group=group, topic=topic or ""))


def reset_group(group: str, topic: str, to: Mapping[int, int]) -> Call:
    return Call(reset_group=Call.Offsets(group=group, topic=topic, by_partition=to))


def delete_amqp_queue(vhost: str, name: str) -> Call:
    return Call(change_amqp=pb.ChangeAmqpTopologyRequest(vhost=vhost, delete_queue=name))


def delete_exchange(vhost: str, name: str) -> Call:
    return Call(change_amqp=pb.ChangeAmqpTopologyRequest(vhost=vhost, delete_exchange=name))


def unbind(binding: AmqpBinding) -> Call:
    ends = binding.source, binding.destination
    request = binding_request(*ends, binding.routing_key, binding.destination_type, binding.arguments)
    return Call(change_amqp=pb.ChangeAmqpTopologyRequest(vhost=binding.vhost, unbind=request))


def set_policy(policy: AmqpPolicy) -> Call:
    return Call(change_amqp=policy_request(**asdict(policy)))


def set_policies(policies: Sequence[AmqpPolicy]) -> Call:
    """All of one virtual host, as if in one step."""
    call = Call()
    for policy in policies:
        call.set_policies.policies.append(set_policy(policy).change_amqp.set_policy)
        call.set_policies.policies[-1].vhost = policy.vhost
    return call


def delete_policy(vhost: str, name: str) -> Call:
    return Call(change_amqp=pb.ChangeAmqpTopologyRequest(vhost=vhost, delete_policy=name))


def delete_vhost(name: str) -> Call:
    return Call(delete_vhost=name)
