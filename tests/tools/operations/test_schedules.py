"""Operations on schedules, against whole servers under virtual time."""

import pytest

from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.schedules import NewSchedule, delete_schedule, put_schedule
from tests.outages.scenes import play

pytestmark = pytest.mark.simulated

GUARD = Guard(timeout=10.0)
DRY_RUN = Guard(timeout=10.0, dry_run=True)


def test_a_misleading_rule_is_warned_of_once_and_in_a_dry_run_too(caplog):
    async def act(scene):
        client = scene.client
        new = NewSchedule(name="s", topic="t", cron="0 0 1 * MON", zone="UTC", value="v")
        planned = await put_schedule(client, DRY_RUN, new)
        assert (planned.value, len(planned.warnings), len(planned.unknown)) == (None, 1, 1)
        assert (await put_schedule(client, GUARD, new)).warnings == planned.warnings
        assert planned.warnings[0] not in caplog.text
        for guard, existed in (DRY_RUN, True), (GUARD, True), (GUARD, False):
            assert (await delete_schedule(client, guard, "s", None)).value.existed == existed

    play(act)
