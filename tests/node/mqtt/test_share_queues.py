"""Nodes, backups and the command line tell a shared subscription's queue from a user's in one way."""

import pytest

from quorumlog.common.mqtt_shares import is_share_queue, share_queue_name
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterSnapshot
from quorumlog.tools.backup.mqtt import topics_in_the_way
from quorumlog.tools.backup.store import BackupError

OWN = share_queue_name(b"$share/billing/meters/#", since=17)


def queue(name, topic="mqtt", *, follows_retention=True):
    return pb.Queue(name=name, topic=topic, policy={"follows_retention": follows_retention})


def test_only_the_queue_that_a_shared_subscription_makes_is_taken_for_one():
    assert is_share_queue(queue(OWN))
    for other in queue("mqtt.share.audit"), queue(f"{OWN}.dead"), queue(OWN, "t"), queue(OWN, follows_retention=False):
        assert not is_share_queue(other)


def test_a_restore_does_not_delete_a_users_queue_of_a_similar_name():
    def cluster(*queues):
        topic = {"name": "mqtt", "configs": {"mqtt.enable": "true"}}
        return ClusterSnapshot(feature_level=13, topics=[topic], queues=queues)

    assert len(topics_in_the_way(cluster(), cluster(queue(OWN)), originals=())) == 1
    with pytest.raises(BackupError, match=r"mqtt\.share\.audit"):
        topics_in_the_way(cluster(), cluster(queue("mqtt.share.audit")), originals=())
