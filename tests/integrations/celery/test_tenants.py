"""A real worker on a fair queue."""

import pytest

from quorumlog.proto.names import stored_name
from tests.harness.waiting import WAIT, until
from tests.integrations.celery.helpers import lines
from tests.integrations.celery.shop import WORKER

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_tenants_take_turns_and_keep_their_key_and_limit_through_countdowns(client, name, new_app, start, tmp_path):
    client.amqp.set_policy("fair", "^celery$", {"fair-by": "key", "max-running-per-key": 1}, vhost=name)
    app = new_app()
    note = app.tasks["note"]
    big = {"ql-key": 1}
    small = {"ql-key": "small"}
    note.apply_async(("runs", "never"), countdown=3600, headers=big)
    burst = [note.apply_async(("runs", "big"), headers=big) for _ in range(12)]
    note.apply_async(("runs", "small"), headers=small)
    app.tasks["retry_later"].apply_async(headers=small)
    start(app, f"{WORKER} -P threads")
    burst[-1].get(4 * WAIT)
    assert lines(tmp_path / "runs").index("small") < 8
    queue = stored_name(name, "celery")
    until(lambda: client.queues.describe(queue).delayed == 2)
    assert {one.key for one in client.queues.peek(queue) if one.state.status == "retrying"} == {b"1", b"small"}
