"""Copying takes the time that the clients' writes can spare."""

from quorumlog.node.runtime.collection_pace import CollectionPace


def test_the_rest_follows_the_syncs_and_the_length_of_a_step():
    pace = CollectionPace()
    clock = iter(range(1, 1000))

    def rest_after_ten_seconds(sync_seconds):
        for _ in range(10):
            if sync_seconds:
                pace.on_sync(sync_seconds)
            rest = pace.rest_after(0.1)
            pace.advance(next(clock))
        return rest

    pace.on_sync(0.004)
    pace.advance(next(clock))
    undisturbed = rest_after_ten_seconds(0.005)
    assert pace.rest_after(0.2) == 2 * undisturbed
    assert 5 * undisturbed < rest_after_ten_seconds(0.020) <= 2, "slower, but it never stops"
    assert rest_after_ten_seconds(0.005) == undisturbed
    assert rest_after_ten_seconds(None) == 0
