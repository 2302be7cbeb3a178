"""What an operator may set about consumer groups, and the bounds of what a client may ask for."""

from dataclasses import dataclass
from math import ceil


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """Limits and intervals of the group coordinator.

    A member is pinged `pings_per_timeout` times per session timeout. A target is written `target_delay_seconds` after
    the first change that asks for one, and no sooner than `target_interval_seconds` after the group's last one, so that
    a burst of joins costs few rounds of reassignment. A session that has not joined within `join_timeout_seconds` is
    closed. A join that names a topic not known here is refused only after `topic_wait_seconds`, since a topic that was
    created a moment ago on another node may not have arrived yet. A group without a backlog that has had neither
    members nor commits for `retention_seconds` is deleted, if it is a throw-away one or has no topic left.

    A node that is silent for a second is taken for dead, which bounds what a tick may do. A target costs some
    microseconds for each subscription, that is for each topic of each member, of which a group may have
    `subscriptions_max`. Each of a node's coordinators looks at no further group in a tick in which it has seen
    `work_per_tick_max` subscriptions, partitions and offsets.
    """

    session_timeout_default_seconds: float = 30.0
    session_timeout_min_seconds: float = 1.0
    session_timeout_max_seconds: float = 1800.0
    pings_per_timeout: int = 5
    join_timeout_seconds: float = 30.0
    topic_wait_seconds: float = 1.0
    target_delay_seconds: float = 0.05
    target_interval_seconds: float = 0.5
    retention_seconds: float = 7 * 24 * 3600.0
    is_retention_set: bool = False
    """Whether the operator has chosen `retention_seconds`. Then it applies to lasting groups too."""
    hour_seconds: float = 3600.0
    """The step of the clock by which groups expire. Only a simulation shortens it."""
    members_max: int = 1000
    topics_max: int = 1000
    subscriptions_max: int = 50_000
    work_per_tick_max: int = 2000
    client_id_characters_max: int = 249
    commit_partitions_max: int = 10_000
    metadata_size_bytes_max: int = 4096
    kafka_session_timeout_seconds: float = 45.0
    """In the consumer protocol (KIP-848) the server chooses it. This is Kafka's default."""
    kafka_id_characters_max: int = 1024
    classic_bytes_max: int = 4 * 1024 * 1024
    """For the subscriptions of a classic group, and again for its assignments: one command stores both."""

    @classmethod
    def with_retention(cls, seconds: float) -> GroupSettings:
        """The defaults, with the node's `group_retention_seconds`."""
        return cls(retention_seconds=seconds, is_retention_set=True) if seconds else cls()

    @property
    def retention_hours(self) -> int:
        """`retention_seconds` on the clock of `GroupsState`, rounded up."""
        return ceil(self.retention_seconds / self.hour_seconds)

    def __post_init__(self) -> None:
        shortest = self.session_timeout_min_seconds
        longest = self.session_timeout_max_seconds
        assert 0 < shortest <= self.session_timeout_default_seconds <= longest, "the default timeout is out of bounds"
        assert self.pings_per_timeout >= 2, "one lost ping must not end a session"
        assert self.target_delay_seconds <= self.target_interval_seconds, "a delay beyond the interval has no effect"
