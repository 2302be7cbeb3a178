"""MQTT after a restore and a promotion, under virtual time.

A *checkpoint* is the offset of the log `mqtt` below which all retained messages are copied to `mqtt.retained`.
A restore *seals* a log before it replaces it: from then on, the log takes no records.
"""

import random

import pytest

from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.node.api.backup import BackupApi
from quorumlog.node.api.mirror import MirrorApi
from quorumlog.node.broker.mqtt.hub import Hub
from quorumlog.node.metadata.mqtt_topics import NEW_CONFIGS
from quorumlog.node.mqtt.packets import PINGREQ, PINGRESP, PUBACK, SUBACK
from quorumlog.node.mqtt.wire import Reason
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import MirrorReport, PartitionSnapshot, RestoreControl, TopicMirror, UpdateMirror
from quorumlog.proto.names import MQTT_MARK
from quorumlog.proto.rows import rows_to_batch
from tests.simulation.helpers import backup, mirror
from tests.simulation.mqtt_client import publish_packet
from tests.simulation.mqtt_scene import Fleet, retained_record
from tests.simulation.scenes import leader, replica_of, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

# `mqtt.retained` differs from the log on purpose: a subscriber's message shows which of the two was read.
LOGS = {"mqtt.retained": [(b"a", b"copied")], "mqtt": [(b"a", b"logged"), (b"b", b"after the checkpoint")]}
WITH_CHECKPOINT = [b"after the checkpoint", b"copied"]
WITHOUT_CHECKPOINT = [b"after the checkpoint", b"logged"]


def batch_of(name):
    records = [retained_record(topic, payload) for topic, payload in LOGS[name]]
    return rows_to_batch(pb.Rows(records=records), 100)


def call_leader(fleet, name, method_of, request):
    """Address `request` to the topic `name`, and call `method_of(api)` with it on the topic's leader."""
    node = leader(fleet.world, topic=name)
    request.group_id = replica_of(node, topic=name).group_id
    return fleet.call(method_of(node.api), request)


def import_log(fleet, name, **fields):
    return call_leader(fleet, name, lambda api: BackupApi(api).import_log, bp.ImportLogRequest(**fields))


def retained_payloads(fleet):
    return sorted(fleet.client(0).connect().subscribe("#").take_payloads())


def restore(fleet, names):
    """Restore these topics of LOGS from a backup whose checkpoint is at offset 1."""
    for name in names:
        known = fleet.nodes[0].broker.catalogue.topic(name)
        create = pb.CreateTopicRequest(name=name, partitions=1, configs=NEW_CONFIGS[name])
        topic = bp.ImportTopic(create=create, topic_id=name.encode().ljust(16), replaces=known and known.topic_id)
        backup.import_cluster(fleet.world, topic=topic)
    for name in names:
        state = PartitionSnapshot(next_offset=len(LOGS[name]), mqtt={"matched": 1})
        entries = [
            bp.LogEntry(control=RestoreControl(begin=True)),
            bp.LogEntry(batch=batch_of(name)),
            bp.LogEntry(control=RestoreControl(state=state)),
            bp.LogEntry(control=RestoreControl(finish={})),
        ]
        for imported, entry in enumerate(entries):
            response = import_log(fleet, name, backup_id=b"b", imported=imported, entries=[entry.SerializeToString()])
            assert not response.error.code
    assert fleet.client(1).try_connect("") == Reason.SERVER_UNAVAILABLE
    backup.import_cluster(fleet.world, finish=bp.ImportSettings())


@pytest.mark.parametrize(("names", "expected"), [(LOGS, WITH_CHECKPOINT), (["mqtt"], WITHOUT_CHECKPOINT)])
def test_a_restore_skips_the_copied_part_of_the_log_only_if_it_brings_the_copies(names, expected):
    fleet = Fleet(first_client=False)
    restore(fleet, names)
    assert retained_payloads(fleet) == expected


def test_empty_topics_are_replaced_with_their_shared_subscriptions():
    fleet = Fleet()
    device = fleet.client(0).resume("early").subscribe("$share/pool/#")
    for name in LOGS:
        assert not import_log(fleet, name, seal=bp.SealLog(only_if_empty=True)).error.code
    assert "RESTORE_UNFINISHED" in fleet.findings()
    restore(fleet, LOGS)
    assert device.closed
    assert not fleet.client(0).resume("early").session_present
    assert retained_payloads(fleet) == WITH_CHECKPOINT
    assert "RESTORE_UNFINISHED" not in fleet.findings()


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(40))
def test_a_seal_counts_every_message_that_is_ever_acknowledged(seed):
    rng = random.Random(seed)
    fleet = Fleet()
    world = fleet.world
    devices = [fleet.client(node).connect() for node in range(3)]
    only_if_empty = seed % 2 == 0
    for device in rng.sample(devices, rng.randrange(3)):
        device.send("state")
    world.run(rng.random() * 0.003)
    response = import_log(fleet, "mqtt", seal=bp.SealLog(only_if_empty=only_if_empty))
    if response.error.code:
        assert (response.error.code, only_if_empty) == (pb.TOPIC_EXISTS, True)
        assert fleet.client(0).connect().publish("state", b"goes on") == Reason.SUCCESS
        return
    sealed_end = fleet.replica.log_end_offset
    assert response.has_records == (sealed_end > 0)
    assert not (only_if_empty and sealed_end)

    restart(world, fleet.keeper)
    request = pb.ProduceRequest(batches=[{"topic": "mqtt", "rows": {"records": [{"key": b"late"}]}}])
    results = []
    for _ in range(600):  # through the election, and while the new leader applies its log
        for node in fleet.nodes:
            node.api.produce(backup.CALLER, request, results.append)
            node.pump()
        world.run(0.005)
    for device in devices:
        if not device.closed and device.broker is device.node.broker:  # its node has not restarted
            device.send("late")
    world.run(20)

    assert all(result.error.code for result in results)
    assert fleet.replica.log_end_offset == sealed_end
    # A PUBACK of two bytes has only a packet id, and so reports success.
    acknowledged = sum(kind == PUBACK and len(body) == 2 for one in devices for kind, body in one.packets)
    assert acknowledged <= sealed_end


def promoted(*, retained_end=1, is_marked=True):
    """A promoted standby with LOGS, whose mirror has reported a checkpoint at offset 1.

    The checkpoint needs `mqtt.retained` up to `retained_end`; the standby has it up to 1. Without `is_marked`, the
    mirror is an old one, which copies neither the topic setting MQTT_MARK nor the checkpoint.
    """
    fleet = Fleet(first_client=False)
    for name in LOGS:
        configs = {key: value for key, value in NEW_CONFIGS[name].items() if is_marked or key != MQTT_MARK}
        topic = pb.CreateTopicRequest(name=name, partitions=1, configs=configs)
        mirror.change(fleet.world, create=mp.CreateMirroredTopic(topic=topic, mirror=TopicMirror(name="old")))
        device = fleet.client(0)
        assert device.try_connect("") == Reason.SERVER_UNAVAILABLE
        assert "promote" in device.close_reason
    for name, messages in LOGS.items():
        for step in {"append": mp.SourceRange(batches=[batch_of(name)], end_offset=len(messages))}, {"promote": True}:
            request = mp.MirrorLogRequest(**step)
            assert not call_leader(fleet, name, lambda api: MirrorApi(api).log, request).error.code
        report = MirrorReport(copied_ends=[len(messages)], configs_not_copied=[] if is_marked else [MQTT_MARK])
        if is_marked:
            report.retained_checkpoint.offset = 1
            report.retained_checkpoint.retained_end = retained_end
        topic_id = fleet.nodes[0].broker.catalogue.topics[name].topic_id
        update = UpdateMirror(topics=[{"topic_id": topic_id, "report": report, "promoted_partitions": 1}])
        mirror.change(fleet.world, update=update)
    return fleet


@pytest.mark.parametrize(("retained_end", "expected"), [(1, WITH_CHECKPOINT), (2, WITHOUT_CHECKPOINT)])
def test_a_standby_trusts_the_checkpoint_only_if_it_has_the_copies(retained_end, expected):
    assert retained_payloads(promoted(retained_end=retained_end)) == expected


@pytest.mark.sweep(quick=0)
def test_a_standby_that_an_old_mirror_has_filled_serves_devices():
    assert retained_payloads(promoted(is_marked=False)) == WITHOUT_CHECKPOINT


@pytest.mark.sweep(quick=0)
def test_pings_are_answered_while_a_subscription_waits_for_the_log(monkeypatch):
    fleet = Fleet()
    device = fleet.client(0).connect()
    reach = Hub.reach

    async def reach_late(hub, offset, connection=0):
        await hub.context.tasks.sleep(3)
        await reach(hub, offset)

    monkeypatch.setattr(Hub, "reach", reach_late)
    ping = client_packets.packet(PINGREQ << 4)
    device.feed(client_packets.subscribe(b"a", options=1, properties=b""))
    device.feed(publish_packet(b"b", payload=ping)[: -len(ping)])
    device.feed(ping)  # the payload of that message, which only looks like a ping
    device.feed(ping)  # a real one
    fleet.world.run(1)
    assert [kind for kind, _ in device.packets] == [PINGRESP]
    fleet.world.run(3)
    assert [kind for kind, _ in device.packets] == [PINGRESP, SUBACK, PUBACK]
