"""Operations on ACLs and limits, against whole servers under virtual time."""

import pytest

from quorumlog.common.acls import Acl
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.quotas import set_limits
from quorumlog.tools.operations.security import AclChange, add_acls, remove_acls
from tests.outages.scenes import play

pytestmark = pytest.mark.simulated

GUARD = Guard(timeout=10.0)
DRY_RUN = Guard(timeout=10.0, dry_run=True)


def test_a_name_that_does_not_exist_is_warned_of_and_a_dry_run_changes_nothing():
    async def act(scene):
        client = scene.client
        read = Acl("misspelt", "read", "topic", "t")
        write = read._replace(operation="write")
        assert "misspelt" in (await set_limits(client, DRY_RUN, {"user": "misspelt"}, {"connections": 1})).warnings[0]
        assert await client.limits.teams() == []
        for guard, stored in (DRY_RUN, []), (GUARD, [read]):
            assert "misspelt" in (await add_acls(client, guard, [read])).warnings[0]
            assert await client.acls.list() == stored
        assert (await remove_acls(client, DRY_RUN, [read, write])).value == AclChange([read], changed=False)
        assert (await remove_acls(client, GUARD, [read, write])).value == AclChange([read], changed=True)
        assert (await remove_acls(client, GUARD, [read, write])).value == AclChange([], changed=False)

    play(act)
