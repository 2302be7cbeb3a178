"""Counts the partitions and queues of each team: a name prefix or virtual host that has limits."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from quorumlog.common.acls import DEFAULT_VHOST_PREFIX
from quorumlog.common.amqp.arguments import DELAYED_PREFIX
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST, SERVER_NAMED
from quorumlog.node.metadata.quotas import Team, TeamUsage
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.quotas import PARTITIONS, QUEUES


class Use(NamedTuple):
    """What one topic or queue counts towards a team's partition or queue limit. `name` is the name that clients see."""

    limit: str
    amount: int
    name: str
    vhost: str = DEFAULT_VHOST
    maker: str = ""


def declared_as(catalogue: CatalogueState, stored_name: str) -> tuple[str, str, str]:
    """Return a topic's or queue's client-visible name, virtual host and maker (the user recorded on an AMQP queue).

    An AMQP queue may be stored under another name. Its implicit dead-letter queue counts as the queue itself does.
    """
    if stored_name in catalogue.letter_sources and (source := catalogue.letter_sources[stored_name]).vhost:
        return source.name, source.vhost, ""
    queue = catalogue.amqp.replicated.get(stored_name)
    return (stored_name, DEFAULT_VHOST, "") if queue is None else (queue.name, queue.vhost, queue.maker)


def teams_of(catalogue: CatalogueState, name: str, vhost: str, maker: str) -> list[Team]:
    """Return the teams whose limits apply.

    In the default virtual host, an AMQP queue with a server-generated name also counts towards its maker's teams. The
    maker's ACLs identify them: if an ACL lets the maker create queues with the prefix "billing.", the limits of that
    prefix apply.
    """
    teams = catalogue.quotas.teams_of(name.removeprefix(DELAYED_PREFIX), vhost)
    if maker and vhost == DEFAULT_VHOST and name.startswith(SERVER_NAMED):
        for acl in catalogue.security.policy.acls_of(maker):
            if acl.prefixed and not acl.deny and acl.resource_type == "topic" and acl.operation in ("create", "all"):
                prefix = acl.name.removeprefix(DEFAULT_VHOST_PREFIX)
                teams += [team for team in catalogue.quotas.teams_of(prefix, vhost) if team not in teams]
    return teams


def team_counts(catalogue: CatalogueState) -> defaultdict[Team, Counter[str]]:
    """The partitions and queues of each team that has limits."""
    return defaultdict(Counter, {team: +counts for team, counts in _updated_counts(catalogue).items()})


def refuse_team_growth(catalogue: CatalogueState, *added: Use) -> pb.Error | None:
    """Return an error if the `added` partitions or queues would exceed a team's limit, and None otherwise."""
    if not (growth := _sum(catalogue, added)):
        return None
    counts = _updated_counts(catalogue)
    quotas = catalogue.quotas
    for team, amounts in growth.items():
        for name, amount in amounts.items():
            if counts[team][name] + amount > quotas.team_limit(team, name):
                return quotas.team_refusal(team, name, counts[team][name], amount)
    return None


def _updated_counts(catalogue: CatalogueState) -> defaultdict[Team, Counter[str]]:
    """Return each team's counts, recounting only the topics and queues that have changed since the last call."""
    quotas = catalogue.quotas
    transient = catalogue.amqp.transient.keys()
    if not quotas.teams:
        return defaultdict(Counter)
    if (usage := quotas.team_usage) is None:
        usage = TeamUsage()
        quotas.team_usage = usage
        usage.changed.update(catalogue.topics, catalogue.queues)
    keys: list[str | int] = [*usage.changed, *(transient ^ usage.transient)]
    usage.changed = set()
    usage.transient = set(transient)
    for key in keys:
        for team, limit, amount in usage.shares.pop(key, ()):
            usage.counts[team][limit] -= amount
        for use in _uses(catalogue, key):
            shares = usage.shares.setdefault(key, [])
            for team in teams_of(catalogue, use.name, use.vhost, use.maker):
                usage.counts[team][use.limit] += use.amount
                shares.append((team, use.limit, use.amount))
    return usage.counts


def _uses(catalogue: CatalogueState, key: str | int) -> Iterator[Use]:
    if isinstance(key, int):
        if (queue := catalogue.amqp.transient.get(key)) is not None:
            yield Use(QUEUES, 1, queue.name, queue.vhost, queue.maker)
        return
    if (topic := catalogue.topic(key)) is not None and not topic.internal:
        yield Use(PARTITIONS, len(topic.partitions), *declared_as(catalogue, key))
    if key in catalogue.queues or key in catalogue.amqp.streams:
        yield Use(QUEUES, 1, *declared_as(catalogue, key))


def _sum(catalogue: CatalogueState, uses: Iterable[Use]) -> defaultdict[Team, Counter[str]]:
    sums: defaultdict[Team, Counter[str]] = defaultdict(Counter)
    for use in uses if catalogue.quotas.teams else ():
        for team in teams_of(catalogue, use.name, use.vhost, use.maker):
            sums[team][use.limit] += use.amount
    return sums
