"""Restored timers belong to the same users as before, although each cluster has its own history of users."""

import pytest

from tests.node.security.site import PASSWORD, Site
from tests.tools.backup.backups import backup

pytestmark = [pytest.mark.slow, pytest.mark.processes]

USERS = "renewed", "left", "late"


def create(site, user):
    acl = {"principal": user, "operation": "write", "resource_type": "topic", "name": "jobs"}
    site.native.users.create(user, PASSWORD)
    site.rpc("AlterSecurity", "admin", add_acls=[acl])


def replace(site, user):
    site.native.users.delete(user)
    create(site, user)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("whole", [False, True])
def test_only_the_timers_of_deleted_users_stop_in_a_cluster_that_has_their_names(whole, tmp_path, monkeypatch):
    monkeypatch.setenv("QUORUMLOG_PASSWORD", PASSWORD)
    with Site(1) as old, Site(1) as standby:
        old.native.queues.create("jobs")
        for user in USERS:
            create(old, user)
            create(standby, user)
        replace(old, "renewed")
        replace(standby, "renewed")
        for user in USERS:
            with old.client(user) as client, client.producer() as producer:
                client.schedules.put(user, "jobs", b"v", cron="@yearly")
                producer.send("jobs", user, delay=3600).result()
        replace(old, "left")
        assert backup("create", tmp_path, old, "--user", "admin") == 0
        replace(standby, "late")

        assert backup("restore", tmp_path, standby, "--user", "admin", *([] if whole else ["--queues"])) == 0
        stopped = {one.name for one in standby.native.schedules.list("jobs") if one.suspended}
        assert stopped == ({"left"} if whole else {"left", "late"})
        for user in USERS:
            with standby.client(user) as client:
                assert len(list(client.delayed("jobs"))) == (user not in stopped)
