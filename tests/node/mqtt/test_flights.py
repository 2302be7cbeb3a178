"""Packet ids and stored progress, under random acknowledgements and reconnects; and the order of retained topics.

`Flights` tracks the unacknowledged messages of one connection. Its `Progress` is what the session stores of them for
the next connection. A `Trie` holds values by MQTT topic.
"""

from random import Random

import pytest

from quorumlog.common.mqtt_matching import covers
from quorumlog.node.mqtt import flights as module
from quorumlog.node.mqtt.flights import NOT_IN_LOG, Flights, MqttDelivery
from quorumlog.node.util.mqtt_filters import Trie
from quorumlog.proto import mqtt_pb2 as mq


def delivery(offset, qos):
    return MqttDelivery(message=None, offset=offset, qos=qos, retain=False, subscription_ids=())


@pytest.mark.parametrize("seed", range(10))
def test_exactly_the_unacknowledged_messages_come_again_with_their_ids(seed, monkeypatch):
    monkeypatch.setattr(module, "PACKET_IDS", 16)  # so that ids collide
    rng = Random(seed)
    qos_of = {offset: rng.choice((1, 2)) for offset in sorted(rng.sample(range(2000), 300))}
    progress = mq.Progress()
    ids = {}  # by offset: the packet id with which the message was first sent
    finished = set()  # the acknowledged offsets
    while len(finished) < len(qos_of):  # each turn is one connection
        flights = Flights(window=rng.randint(1, 8), stored=progress)
        sent = []  # the offsets that this connection has sent, until they are acknowledged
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
                flights.releasing.popitem()  # PUBCOMP
            elif sent:
                offset = sent.pop(rng.choice((0, -1, -1, -1)))  # mostly the newest, which leaves gaps
                finished.add(offset)
                assert flights.on_ack(ids[offset], failed=False)
        progress = flights.progress(owed[0] if owed else 2000)
        assert len(progress.done_bounds) <= 2 * 9  # two bounds to a range, and the largest window makes 9 ranges


def test_a_packet_id_that_the_client_may_still_hold_is_released_before_it_is_used_again():
    # An earlier connection has sent a retained message with the id 5, which is also the id for offset 4.
    flights = Flights(window=10, stored=mq.Progress(sending={5: NOT_IN_LOG}))
    assert flights.choose_id(delivery(offset=4, qos=2)) != 5
    # NOT_IN_LOG is below every offset. The result has the ids that need a PUBREL.
    assert flights.give_up_below(4) == [5]
    del flights.releasing[5]  # PUBCOMP
    assert flights.choose_id(delivery(offset=4, qos=2)) == 5


def test_progress_that_level_12_has_stored_is_resumed():
    flights = Flights(window=10, stored=mq.Progress(done=[4, 5, 7], sending={7: 6}))
    assert [offset for offset in range(3, 9) if not flights.is_done(offset)] == [3, 6, 8]
    assert flights.choose_id(delivery(offset=6, qos=2)) == 7


@pytest.mark.parametrize("pattern", [b"#", b"a/#", b"+/b", b"+/+/#", b"a/b", b"$s/+"])
def test_a_walk_goes_on_after_any_topic(pattern):
    """A walk sends a subscription's retained messages in the order of their topics, and a reconnect resumes it."""
    rng = Random(1)
    trie = Trie()
    topics = {b"/".join(rng.choices([b"a", b"a-", b"b", b"", b"$s"], k=rng.randint(1, 3))) for _ in range(200)} - {b""}
    for topic in topics:
        trie.put(topic, topic)
    matching = sorted(one.split(b"/") for one in topics if covers(pattern, one))
    for after in b"", b"a/gone", *topics:
        found = [one.split(b"/") for one in trie.of_topics_in_order(pattern, after) if one]
        assert found == [one for one in matching if not after or one > after.split(b"/")]
