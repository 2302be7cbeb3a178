"""Packet ids and stored progress, under random acknowledgements and reconnects."""

from random import Random

import pytest

from quorumlog.node.mqtt import flights as module
from quorumlog.node.mqtt.flights import NOT_IN_LOG, Flights, MqttDelivery
from quorumlog.node.util.mqtt_filters import Trie, covers
from quorumlog.proto import mqtt_pb2 as mq


def delivery(offset, qos):
    return MqttDelivery(None, offset, qos, False, ())


@pytest.mark.parametrize("seed", range(10))
def test_exactly_the_unacknowledged_messages_come_again_with_their_ids(seed, monkeypatch):
    monkeypatch.setattr(module, "PACKET_IDS", 16)  # so that ids collide
    rng = Random(seed)
    qos_of = {offset: rng.choice((1, 2)) for offset in sorted(rng.sample(range(2000), 300))}
    progress, ids, finished = mq.Progress(), {}, set()
    while len(finished) < len(qos_of):
        flights, sent = Flights(rng.randint(1, 8), progress), []
        owed = [one for one in qos_of if one >= progress.cursor and not flights.is_done(one)]
        assert owed == [one for one in qos_of if one not in finished]
        for _ in range(rng.randrange(60)):
            if owed and flights.room:
                offset = owed.pop(0)
                packet_id = flights.choose_id(delivery(offset, qos_of[offset]))
                assert packet_id not in {0, *flights.releasing, *(ids[one] for one in sent)}
                assert ids.setdefault(offset, packet_id) == packet_id
                flights.begin(packet_id, delivery(offset, qos_of[offset]))
                sent.append(offset)
            elif flights.releasing:
                flights.releasing.popitem()
            elif sent:
                finished.add(offset := sent.pop(rng.choice((0, -1, -1, -1))))
                assert flights.on_ack(ids[offset], failed=False)
        progress = flights.progress(owed[0] if owed else 2000)
        assert len(progress.done_bounds) <= 2 * 9


def test_a_packet_id_that_the_client_may_still_hold_is_released_before_it_is_used_again():
    flights = Flights(10, mq.Progress(sending={5: NOT_IN_LOG}), is_level_12=True)
    assert not flights.choose_id(delivery(4, 2))
    assert flights.give_up_below(4) == [5]
    del flights.releasing[5]
    assert flights.choose_id(delivery(4, 2)) == 5


@pytest.mark.parametrize("qos", [1, 2])
def test_level_12_stores_only_what_its_release_reads_and_never_stalls(qos):
    flights = Flights(10, mq.Progress(), is_level_12=True)
    for offset in range(1100):
        flights.begin(packet_id := flights.choose_id(delivery(offset, qos)), delivery(offset, qos))
        assert packet_id
        if offset:
            flights.on_ack(packet_id, failed=False)
            flights.releasing.clear()
    progress = flights.progress(1100)
    assert {field.name for field, _ in progress.ListFields()} <= {"done", "sending"}
    assert (len(progress.done), flights.is_overfull) == ((1000, False) if qos == 1 else (1099, True))


@pytest.mark.parametrize("pattern", [b"#", b"a/#", b"+/b", b"+/+/#", b"a/b", b"$s/+"])
def test_a_walk_goes_on_after_any_topic(pattern):
    rng, trie = Random(1), Trie()
    topics = {b"/".join(rng.choices([b"a", b"a-", b"b", b"", b"$s"], k=rng.randint(1, 3))) for _ in range(200)} - {b""}
    for topic in topics:
        trie.put(topic, topic)
    matching = sorted(one.split(b"/") for one in topics if covers(pattern, one))
    for after in b"", b"a/gone", *topics:
        found = [one.split(b"/") for one in trie.of_topics_in_order(pattern, after) if one]
        assert found == [one for one in matching if not after or one > after.split(b"/")]
