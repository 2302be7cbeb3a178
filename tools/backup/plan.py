"""What a restore creates in a given cluster, and what stands in its way."""

from collections.abc import Iterable, Mapping

from quorumlog.common.amqp.declared import without_policy
from quorumlog.common.amqp.grants import by_key, to_wire
from quorumlog.common.findings.archives import ARCHIVE_ID, REMOTE_STORAGE
from quorumlog.common.text import first_few
from quorumlog.core.versions import check_level
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.backup_pb2 import ImportSettings, ImportTopic
from quorumlog.proto.internal_pb2 import ClusterSnapshot
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.backup.folder import Backup
from quorumlog.tools.backup.selection import ALL_QUEUES, selected_from
from quorumlog.tools.backup.store import BackupError

CONFLICTS_SHOWN = 10


def check_target(backup: Backup, target: ClusterSnapshot, restore_id: bytes) -> None:
    """Raise QuorumlogError if the cluster is too old, or has anything that the restore would overwrite."""
    saved, whole = backup.contents.cluster, restore_id == backup.backup_id
    check_level(target.feature_level, "a restore")
    if saved.feature_level > target.feature_level:
        message = f"the backup needs feature level {saved.feature_level}; the cluster is at {target.feature_level}"
        raise BackupError(message, hint="update its nodes, then run: quorumlog cluster upgrade")
    others = {topic.name for topic in target.topics if topic.restoring != restore_id}
    taken = others.intersection(topic.name for topic in saved.topics)
    for topic in target.topics:
        if topic.name in taken and (number := selected_from(topic)):
            hint = f"continue it with its own options and --number {number}, or delete the topic"
            raise BackupError(f"topic {topic.name!r} belongs to another, unfinished restore", hint=hint)
    queues = {queue.name for queue in target.queues if queue.topic in others}
    wanted, present = topology(saved), target.amqp.put
    queues |= others.intersection(one.stored_as for one in present.queues if one.stream)
    transient = {(one.vhost, one.name) for one in present.queues if not one.stored_as}
    exchanges = {(one.vhost, one.name): without_policy(one) for one in present.exchanges}
    # A policy of either side could drop the other side's messages. A single queue takes the cluster's policies.
    used = {one.vhost for one in present.queues if one.stored_as in queues}
    restored = {one.vhost for one in wanted.queues if whole} | {one.vhost for one in wanted.policies}
    conflicts = [
        *(f"topic {one.name!r}" for one in saved.topics if one.name in others),
        *(f"queue {one.name!r}" for one in saved.queues if one.name in queues),
        *(f"queue {one.name!r}" for one in wanted.queues if (one.vhost, one.name) in transient),
        *(f"queue {one.name!r}" for one in wanted.queues if one.stream and one.stored_as in queues - others),
        *(f"exchange {one.name!r}" for one in wanted.exchanges if exchanges.get((one.vhost, one.name), one) != one),
        *(f"policy {one.name!r}" for one in present.policies if one.vhost in restored and one not in wanted.policies),
        *(
            f"queues in the virtual host of policy {one.name!r}"
            for one in wanted.policies
            if one.vhost in used and one not in present.policies
        ),
    ]
    if conflicts:
        message = f"the cluster already has {first_few(conflicts, CONFLICTS_SHOWN)}; nothing was changed"
        way = "restore into a new cluster" if whole else "choose a free name with --as"
        if restore_id == ALL_QUEUES.restore_id(backup):
            way = "restore the others with --queue"
        finished = {one.topic_id for one in target.topics if not one.restoring}
        if whole and saved.cluster_id != target.cluster_id and any(one.topic_id in finished for one in saved.topics):
            way = f"an earlier restore of these topics has finished; to start over, {way}"
        raise BackupError(message, hint=f"{way}, or delete those first")


def topics(
    saved: ClusterSnapshot, target: ClusterSnapshot, replicas: int | None, configs: Mapping[str, str], notes: list[str]
) -> list[ImportTopic]:
    """The topics with their queues, fitted to the size of the cluster."""
    planned, nodes = {}, len(target.nodes) - len(target.draining)
    for topic in saved.topics:
        before = topic.partitions[0].replicas_wanted
        create = pb.CreateTopicRequest(
            name=topic.name,
            partitions=len(topic.partitions),
            replicas=replicas or min(before, nodes),
            configs=topic.configs,
        )
        archive_id = "" if topic.mirror.promoted else topic.mirror.report.details.archive_id
        if archive_id and REMOTE_STORAGE not in topic.configs:  # as a promotion would
            create.configs.update({ARCHIVE_ID: archive_id, REMOTE_STORAGE: "true"})
        if int(create.configs.get("min.insync.replicas", 1)) > (majority := create.replicas // 2 + 1):
            create.configs["min.insync.replicas"] = str(majority)
            notes.append(f"min.insync.replicas of topic {topic.name!r} is lowered to {majority}")
        if topic.name != SCHEMAS_TOPIC:  # which must keep all its records
            create.configs.update(configs)
        planned[topic.name] = ImportTopic(create=create, topic_id=topic.topic_id)
    if not replicas and any(topic.partitions[0].replicas_wanted > nodes for topic in saved.topics):
        notes.append(f"the replication factor is lowered to {nodes}, the number of nodes")
    for queue in saved.queues:
        if not queue.temporary:  # its streams ended with the old cluster
            planned[queue.topic].queues.append(queue)
    return list(planned.values())


def raised_limits(saved: ClusterSnapshot, target: ClusterSnapshot) -> pb.QuotaSettings:
    """The backup's limits that are above the cluster's, so that its contents fit. 0 removes a limit."""
    old = saved.quotas.limits
    return pb.QuotaSettings(
        limits={name: old.get(name, 0) for name, now in target.quotas.limits.items() if old.get(name, now + 1) > now}
    )


def settings(saved: ClusterSnapshot, target: ClusterSnapshot, notes: list[str]) -> ImportSettings:
    """The users, ACLs, quotas and limits to add."""
    has_quota = {one.user for one in target.quotas.quotas}
    quotas = [one for one in saved.quotas.quotas if one.user not in has_quota]
    old, existing = saved.security.put, {user.name for user in target.security.put.users}
    notes += [f"user {user.name!r} exists, and keeps its password" for user in old.users if user.name in existing]
    if old.enabled and not target.security.put.enabled:
        notes.append("permissions are now on: log in as a user of the old cluster")
    users = [user for user in old.users if user.name not in existing]
    present = by_key(target.security.put.grants)
    grants = to_wire(one for key, one in by_key(old.grants).items() if key not in present)
    return ImportSettings(
        quotas=pb.QuotaSettings(quotas=quotas, limits=saved.quotas.limits, teams=saved.quotas.teams),
        security=pb.AlterSecurityRequest(
            create_users=users,
            add_acls=old.acls,
            token_users=old.token_users,
            seen_users=old.seen_users,
            deleted_users=old.deleted_users,
            set_grants=grants,
            enabled=old.enabled or None,
        ),
        secret=saved.security.secret,
        disowned=saved.security.disowned,
        group_configs=saved.group_configs,
    )


def topology(saved: ClusterSnapshot, attached: Iterable[str] = ()) -> pb.AmqpTopology:
    """The AMQP topology without transient queues and their bindings. `attached` are further queues."""
    every, stored = saved.amqp.put, {queue.name for queue in saved.queues}.union(attached)
    stored |= {one.stored_as for one in every.queues if one.stream}
    stored_as = {(one.vhost, one.name): one.stored_as for one in every.queues}
    return pb.AmqpTopology(
        vhosts=every.vhosts,
        quorum_vhosts=every.quorum_vhosts,
        vhost_metadata=every.vhost_metadata,
        policies=every.policies,
        exchanges=map(without_policy, every.exchanges),
        queues=[one for one in every.queues if one.stored_as in stored],
        bindings=[
            one
            for one in every.bindings
            if one.to_exchange or stored_as.get((one.vhost, one.destination), one.destination) in stored
        ],
    )
