"""A restore does not end in topics that retention empties before anybody could look."""

import pytest

from quorumlog.proto.backup_pb2 import ImportTopic
from quorumlog.tools.backup.aging import check_retention, time_to_live_notes
from quorumlog.tools.backup.store import BackupError

DAY_MS = 86_400_000
ORDERS = ImportTopic(create={"name": "orders"})
TICKS = ImportTopic(create={"name": "ticks", "configs": {"retention.ms": "60000"}})
LASTING = [
    ImportTopic(create={"name": "ledger", "configs": {"retention.ms": "-1"}}),
    ImportTopic(create={"name": "prices", "configs": {"cleanup.policy": "compact"}}),
    ImportTopic(create={"name": "jobs"}, queues=[{"name": "jobs", "owns_topic": True}]),
]


def test_a_short_retention_stops_only_a_restore_that_has_nothing_else():
    assert check_retention([ORDERS, *LASTING]) == []
    [warning] = check_retention([ORDERS, TICKS])
    assert "'ticks'" in warning
    with pytest.raises(BackupError, match="'ticks'"):
        check_retention([TICKS])


def test_queues_with_a_time_to_live_are_named():
    codes = ImportTopic(queues=[{"name": "codes", "policy": {"ttl_ms": DAY_MS}}])
    assert list(time_to_live_notes(LASTING)) == []
    [warning] = time_to_live_notes([codes, *LASTING])
    assert "'codes'" in warning
