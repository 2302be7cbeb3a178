"""Coroutines on callbacks."""

import pytest

from quorumlog.node.util import tasks


def test_an_operation_that_fails_to_start_raises_at_the_await_and_its_late_result_is_ignored():
    scheduled, callbacks, results = [], [], []

    def refuse(done):
        callbacks.append(done)
        raise PermissionError

    async def task():
        with pytest.raises(PermissionError):
            await tasks.Callback(refuse)
        results.append(await tasks.Callback(callbacks.append))
        await tasks.Callback(refuse)

    tasks.run(task(), scheduled.append)
    refused, waiting = callbacks
    refused("late")
    waiting("first")
    waiting("second")
    assert (results, len(scheduled)) == ([], 1)
    with pytest.raises(PermissionError):
        scheduled.pop()()
    assert results == ["first"]
