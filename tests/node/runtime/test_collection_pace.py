"""Copying takes the time that the clients' writes can spare.

Garbage collection copies live data in steps, and rests after each. It rests longer while the writes' syncs are slow.
"""

from quorumlog.node.runtime.collection_pace import CollectionPace


def test_the_rest_follows_the_syncs_and_the_length_of_a_step():
    pace = CollectionPace()
    clock = iter(range(1, 1000))

    def rest_after_ten_seconds(sync_seconds):
        """Each second has a step of 0.1 s, and a sync that takes this long (None: no sync). Returns the last rest."""
        for _ in range(10):
            if sync_seconds:
                pace.on_sync(sync_seconds)
            rest = pace.rest_after(0.1)
            pace.advance(next(clock))
        return rest

    pace.on_sync(0.004)  # the usual time, learned without copying
    pace.advance(next(clock))
    undisturbed = rest_after_ten_seconds(0.005)
    assert pace.rest_after(0.2) == 2 * undisturbed
    assert 5 * undisturbed < rest_after_ten_seconds(0.020) <= 2, "slower, but it never stops"
    assert rest_after_ten_seconds(0.005) == undisturbed
    assert rest_after_ten_seconds(None) == 0, "no writes, no rest"
