"""Lists the cluster's limits on counts (of topics, users, ACLs and so on), each with its current use."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from quorumlog.common.mqtt_shares import is_share_queue
from quorumlog.node.amqp import decisions as amqp_decisions
from quorumlog.node.amqp import policies
from quorumlog.node.broker.core.cluster.counts import all_counts
from quorumlog.node.metadata import queues, quotas
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.replica.multi_raft import MultiRaft
from quorumlog.node.scheduling import requests as timer_requests
from quorumlog.node.scheduling.state import PartitionTimers
from quorumlog.node.security import decisions, token_users

_DELETE_OR_RAISE: Final = "see quorumlog limit list; delete what is unused, or raise the limit with quorumlog limit set"
_FIXES_WITHOUT_DELETING: Final = {
    "producers": "let each program keep one producer, or raise quorumlog limit set --producers",
    "transactional_ids": (
        "reuse transactional ids, lower transactional_id_retention_seconds, "
        "or raise quorumlog limit set --transactional-ids"
    ),
}
"""By the name of the limit, for things that only expire: no command deletes them."""


class CountUse(NamedTuple):
    """One kind of thing that the cluster counts."""

    name: str
    used: int
    limit: int | None
    """None if the operator has set no limit."""
    fix: str
    """How to get further from the limit."""


def count_uses(catalogue: Catalogue, multi: MultiRaft) -> Iterator[CountUse]:
    """The count limits that an operator can set, and then the fixed ones."""
    limits = catalogue.quotas.limits
    for name, used in all_counts(catalogue, multi).items():
        yield CountUse(name, used, limits.get(name), _FIXES_WITHOUT_DELETING.get(name, _DELETE_OR_RAISE))
    yield CountUse(
        "group_configs",
        len(catalogue.group_configs),
        limits.get("groups"),  # the limit on groups also applies to their configs, counted separately
        "delete the configs of former share groups with kafka-configs, or raise quorumlog limit set --groups",
    )
    yield CountUse(
        "queues_per_topic",
        _most_queues_on_a_topic(catalogue),
        queues.QUEUES_PER_TOPIC_MAX,
        "see quorumlog queue list; delete unused Consume groups, share groups or queues of the topic that has most",
    )
    yield CountUse(
        "amqp_topology_bytes",
        catalogue.amqp.size_bytes,
        amqp_decisions.TOPOLOGY_BYTES_MAX,
        "delete unused AMQP queues, bindings, exchanges and virtual hosts",
    )
    yield CountUse(
        "amqp_policies_per_vhost",
        catalogue.amqp.most_policies,
        policies.POLICIES_MAX,
        "merge policies of the virtual host that has most, or delete some: quorumlog amqp delete-policy",
    )
    yield from _timer_uses(multi)
    security = catalogue.security
    yield CountUse("users", len(security.users), decisions.USERS_MAX, "delete former users: quorumlog user delete")
    yield CountUse(
        "acls",
        len(security.policy.acls),
        decisions.ACLS_MAX,
        "see quorumlog acl list; remove unused ones, or replace literal names with prefixes",
    )
    yield CountUse(
        "token_users",
        len(security.token_users),
        token_users.TOKEN_USERS_MAX,
        "delete former owners of routes and schedules: quorumlog user delete oidc:NAME",
    )
    yield CountUse(
        "user_quotas",
        len(catalogue.quotas.users),
        quotas.USERS_MAX,
        "set a default quota, and remove single ones with quorumlog quota delete",
    )
    yield CountUse(
        "team_limits",
        len(catalogue.quotas.teams),
        quotas.TEAMS_MAX,
        "remove those of former prefixes, virtual hosts and users with quorumlog limit delete",
    )


def _timer_uses(multi: MultiRaft) -> Iterator[CountUse]:
    """The limits on a partition's timers, each with its use by the fullest partition on this node."""
    with_timers = [
        (replica.descriptor.topic, replica.partition.timers)
        for replica in multi.replicas.values()
        if replica.partition is not None and replica.partition.timers.next_id > 0  # it has had a timer
    ]

    def fullest(name: str, count: Callable[[PartitionTimers], int], limit: int, fix: str) -> CountUse:
        used, topic = max(((count(timers), topic) for topic, timers in with_timers), default=(0, ""))
        return CountUse(name, used, limit, fix.format(topic=topic))

    yield fullest(
        "schedules_per_partition",
        lambda timers: len(timers.schedules),
        timer_requests.SCHEDULES_MAX,
        "see quorumlog schedule list {topic}; delete unused ones, or give them keys to spread them over partitions",
    )
    yield fullest(
        "half_messages_per_partition",
        lambda timers: len(timers.halves),
        timer_requests.HALVES_MAX,
        "commit or roll back the half messages of topic {topic}, or run their checker",
    )
    yield fullest(
        "pending_messages_per_partition",
        lambda timers: len(timers.table),
        timer_requests.TIMERS_MAX,
        "see quorumlog delayed {topic}; cancel some, or add partitions",
    )


def _most_queues_on_a_topic(catalogue: Catalogue) -> int:
    """The highest number of queues on one topic that count toward the same limit.

    Queues that follow the topic's retention, such as `Consume` groups, are counted apart from the others. MQTT's
    shared subscriptions are left out, because they have their own limit and warning.
    """
    most = 0
    for topic in catalogue.topics.values():
        attached = catalogue.queues_of(topic.topic_id)
        if len(attached) > most:  # otherwise this topic cannot raise the maximum
            kinds = Counter(queue.policy.follows_retention for queue in attached if not is_share_queue(queue))
            most = max([most, *kinds.values()])
    return most
