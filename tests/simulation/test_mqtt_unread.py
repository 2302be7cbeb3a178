"""On default settings, a persistent session gets all that it is owed, however late, and holds little else on disk."""

from dataclasses import replace
from random import Random

import pytest

from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.node.broker.cleanup.compaction import Compactor
from quorumlog.node.broker.mqtt import matcher, overdue
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.mqtt import state, usage
from quorumlog.node.mqtt.expiry import ExpiryLimits
from quorumlog.node.mqtt.packets import NO_LOCAL, PUBACK
from quorumlog.node.mqtt.session import NEVER
from quorumlog.node.mqtt.wire import Reason
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.queues import transfer
from tests.simulation.helpers.unread import DAY_SECONDS, commit, pass_days, set_margin, set_space, stored_offsets
from tests.simulation.mqtt_scene import subscribe_all
from tests.simulation.scenes import fetch, fetched, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

MONTH = {"SessionExpiryInterval": 30 * DAY_SECONDS}
RANDOM = "3f9a1c2e77d0"


def generated(*prefixes):
    """Client ids as a program makes them up."""
    return [f"{prefix}-{RANDOM}" for prefix in prefixes]


def keys(fleet):
    return sorted(key.removeprefix(b"\0").decode() for key in fleet.replica.partition.mqtt.by_key)


def holders(fleet):
    holds = fleet.keeper.broker.parts.holds.by_leader.values()
    return [one.reader.name for hold in holds for one in hold.overdue]


def old_device(fleet, name):
    """Connect with MQTT 3.1.1, which has no expiry."""
    return fleet.client(0, version=4).connect(name, clean=False)


def replace_keeper(fleet):
    restart(fleet.world, fleet.keeper)
    fleet.world.run(3)


def noise(count):
    return [pb.Record(key=b"other", value=bytes(1000))] * count


@pytest.fixture
def short_pauses(monkeypatch):
    """The keeper stores its matches and looks for overdue messages five times as often."""
    monkeypatch.setattr(matcher, "CHECKPOINT_SECONDS", 1)
    monkeypatch.setattr(matcher, "TRIM_SECONDS", 6)
    monkeypatch.setattr(overdue, "PAUSE_SECONDS_MIN", 2)


def await_matches(fleet):
    """Run until the keeper has stored which sessions each message is for."""
    replica = fleet.replica
    fleet.world.run_until(lambda: replica.partition.mqtt.matched == replica.high_watermark, 6, "no checkpoint")


def make_overdue(fleet):
    """Let eight days pass, and the keeper look at what is held."""
    await_matches(fleet)
    pass_days(fleet.world, 8, seconds=overdue.PAUSE_SECONDS_MIN + 2)


@pytest.mark.sweep(quick=1)
@pytest.mark.main_path
@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize(("version", "name"), [(4, "valves/#"), (5, "$share/control/valves/#")])
def test_a_session_gets_its_messages_after_three_weeks_and_then_holds_nothing(fleet, version, name):
    def connect():
        return old_device(fleet, "valve") if version == 4 else fleet.client(0).resume("valve", **MONTH)

    connect().subscribe(name).disconnect()
    fleet.produce(*noise(2))
    fleet.client(1).connect().publish("valves/7", b"open", b"close")
    make_overdue(fleet)
    assert fleet.replica.log_start_offset == 2
    holder = holders(fleet)[0]
    assert holder.startswith("mqtt.share.") if name.startswith("$") else holder == "ANONYMOUS/valve"
    replace_keeper(fleet)
    pass_days(fleet.world, 21, seconds=5)
    device = connect()
    assert device.session_present
    assert device.take_payloads(2) == [b"open", b"close"]
    fleet.world.run_until(lambda: fleet.replica.log_start_offset == 4, 30, "the log is still held")
    fleet.world.run(3)
    assert holders(fleet) == []


def test_by_default_only_a_throw_away_session_expires_and_only_once_it_is_owed_nothing(fleet):
    for name in "idle", *generated("idle"), *generated("resumed", "resumed"):
        old_device(fleet, name).subscribe("quiet").subscribe("$share/g/quiet").disconnect()
    old_device(fleet, f"owed-{RANDOM}").subscribe("a").disconnect()
    fleet.client(0).resume("week", SessionExpiryInterval=7 * DAY_SECONDS).subscribe("a").disconnect()
    fleet.client(0).resume("month", **MONTH).subscribe("a").disconnect()
    fleet.produce(pb.Record(key=b"a", value=b"x"))
    pass_days(fleet.world, 6, seconds=5)
    assert len(keys(fleet)) == 6
    pass_days(fleet.world, 8, seconds=40)
    assert keys(fleet) == ["idle", "month", *generated("owed", "resumed")]
    pass_days(fleet.world, 400, seconds=5)
    assert keys(fleet) == ["idle", *generated("owed", "resumed")]


def test_a_throw_away_session_stays_for_a_shared_message_that_came_after_its_seven_days(fleet):
    old_device(fleet, RANDOM).subscribe("$share/g/a").disconnect()
    fleet.produce(pb.Record(key=b"a", value=b"early"))
    pass_days(fleet.world, 8, seconds=5)
    fleet.produce(pb.Record(key=b"a", value=b"late"))
    worker = fleet.client(1, acks=False).connect().subscribe("$share/g/a")
    assert worker.take_payloads(2) == [b"early", b"late"]
    worker.feed(client_packets.ack(PUBACK, worker.last_taken[0].packet_id))
    fleet.world.run(1)
    worker.disconnect()
    fleet.world.run(5)
    assert old_device(fleet, RANDOM).take_payloads(2) == [b"late"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("days", [1, 7, 30])
def test_a_set_expiry_ends_every_session_on_time(fleet, days):
    for name in "before", f"before-{RANDOM}":
        old_device(fleet, name).subscribe("a").disconnect()
    for node in fleet.nodes:
        node.broker.config = replace(node.broker.config, mqtt_session_expiry_seconds=days * DAY_SECONDS)
    old_device(fleet, "after").subscribe("a").disconnect()
    fleet.produce(pb.Record(key=b"a", value=b"x"))
    fleet.keeper.broker.parts.mqtt.keeper.expiry_limits = ExpiryLimits.of(fleet.keeper.broker.config)
    pass_days(fleet.world, days - 0.1, seconds=5)
    assert len(keys(fleet)) == 3
    pass_days(fleet.world, days + 0.1, seconds=5)
    assert keys(fleet) == []


@pytest.mark.usefixtures("short_pauses")
def test_a_connected_client_holds_nothing_that_it_is_not_sent(fleet):
    bridge = fleet.client(0).resume("site").subscribe("#", 1 | NO_LOCAL)
    bridge.publish("a", b"own")
    await_matches(fleet)
    pass_days(fleet.world, 8)
    fleet.world.run_until(lambda: fleet.replica.log_start_offset == 1, 30, "the log is still held")


def test_at_the_limit_throw_away_sessions_make_room_and_then_those_that_are_owed_nothing(fleet, monkeypatch):
    monkeypatch.setattr(usage, "SESSIONS_MAX", 6)
    fleet.client(0).resume("v5").disconnect()
    for name in "owed", "retired", "asleep", *generated("old", "new"):
        old_device(fleet, name).subscribe("quiet" if name in ("retired", "asleep") else "a").disconnect()
        fleet.world.run(0.1)
    fleet.produce(pb.Record(key=b"a", value=b"x"))
    fleet.world.run(3)
    for number, name in enumerate([*generated("old", "new"), "retired", "asleep"]):
        before = set(keys(fleet))
        fleet.client(1).connect(f"newcomer {number}")
        assert before - set(keys(fleet)) == {name}
    assert fleet.client(1).try_connect("too many") == Reason.QUOTA_EXCEEDED
    releases = fleet.keeper.broker.parts.releases
    assert (releases.readers, releases.records) == (4, 2)
    assert old_device(fleet, "owed").take_payloads() == [b"x"]


def test_a_user_at_its_limit_ends_no_lasting_session_of_a_smaller_user(fleet, monkeypatch):
    monkeypatch.setattr(usage, "SESSIONS_MAX", 6)
    fleet.client(0, version=4, user="ann").connect("valve", clean=False).subscribe("a").disconnect()
    fleet.world.run(3)
    codes = [fleet.client(1, user="faulty").try_connect(str(number)) for number in range(6)]
    assert codes[-1] == Reason.QUOTA_EXCEEDED
    assert "ann\0valve" in keys(fleet)


@pytest.mark.sweep(quick=0)
def test_at_the_limit_a_shared_subscription_makes_room_if_all_its_sessions_do(fleet, monkeypatch):
    monkeypatch.setattr(state, "SHARES_MAX", 4)
    w, x, y, z = generated("w", "x", "y", "z")
    members = {"kept/a": ["valve", x], "retired/quiet": ["retired"], "old/a": [y, z], "new/a": [w]}
    for share, names in members.items():
        for name in names:
            old_device(fleet, name).subscribe(f"$share/{share}").disconnect()
            fleet.world.run(0.1)
    fleet.produce(pb.Record(key=b"a", value=b"x"))
    fleet.world.run(3)
    device = fleet.client(1, version=4).connect("next")
    for share in "old/a", "new/a", "retired/quiet":
        before = set(keys(fleet))
        assert subscribe_all(device, [f"$share/for-{share}".encode()]) == [1]
        assert before - set(keys(fleet)) == set(members[share])
    assert subscribe_all(device, [b"$share/too-many/a"]) == [0x80]
    releases = fleet.keeper.broker.parts.releases
    assert (releases.readers, releases.records) == (4, 2)
    assert old_device(fleet, "valve").take_payloads(2) == [b"x"]


@pytest.fixture
def fill_disks(fleet, monkeypatch):
    """A function that makes all disks filling ones, and runs for some seconds. A hold of 100 kB then matters."""
    set_margin(monkeypatch, 1_000_000)

    def fill(seconds):
        for node in fleet.nodes:
            set_space(node, is_low=True)
        fleet.world.run(seconds)

    return fill


@pytest.mark.sweep(quick=1)
@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize("name", ["other", "$share/g/other"])
def test_on_a_filling_disk_a_lasting_session_that_holds_much_stops_writes_until_it_has_read(fleet, fill_disks, name):
    old_device(fleet, "service").subscribe(name).disconnect()
    for _ in range(3):
        fleet.produce(*noise(500))
    make_overdue(fleet)
    fill_disks(seconds=3)
    sender = fleet.client(1).connect()
    assert sender.publish("a", b"x") == Reason.QUOTA_EXCEEDED
    assert len(old_device(fleet, "service").take_payloads(5)) == 1500
    assert sender.publish("a", b"x") == Reason.SUCCESS


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("name", ["other", "$share/g/other"])
@pytest.mark.parametrize("has_lasting_device", [False, True])
def test_on_a_filling_disk_a_throw_away_session_loses_only_its_overdue_messages(
    fleet, fill_disks, name, has_lasting_device
):
    if has_lasting_device:
        old_device(fleet, "valve").subscribe("valves/#").disconnect()
        fleet.produce(pb.Record(key=b"valves/7", value=b"close"))
    old_device(fleet, RANDOM).subscribe(name).disconnect()
    for _ in range(3):
        fleet.produce(*noise(500))
    make_overdue(fleet)
    fleet.produce(pb.Record(key=b"other", value=b"recent"))
    assert len(stored_offsets(fleet.world, "mqtt")) > 1500
    sender = fleet.client(1).connect()
    for _ in range(15):
        fill_disks(seconds=1)
        assert sender.publish("a", b"x") == Reason.SUCCESS
    assert len(stored_offsets(fleet.world, "mqtt")) < 100
    device = old_device(fleet, RANDOM)
    assert device.session_present
    assert device.take_payloads(2)[-1:] == [b"recent"]
    if not name.startswith("$"):  # the queue of a shared subscription counts for itself
        assert "MQTT_MESSAGES_MISSED" in fleet.findings()
    if has_lasting_device:
        assert old_device(fleet, "valve").take_payloads() == [b"close"]


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("short_pauses")
def test_the_loss_of_a_throw_away_session_is_counted_if_it_expires_without_returning(fleet, fill_disks):
    old_device(fleet, RANDOM).subscribe("other").disconnect()
    fleet.produce(*noise(500))
    make_overdue(fleet)
    fill_disks(seconds=8)
    assert keys(fleet) == []
    assert fleet.keeper.broker.context.drops[Drop.MQTT_MISSED] == 500
    assert "MQTT_MESSAGES_MISSED" in fleet.findings()


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("short_pauses")
@pytest.mark.parametrize(("name", "blamed"), [("other", "ANONYMOUS/service"), ("$share/g/other", "mqtt.share.")])
def test_a_refusal_names_who_is_owed_most_and_not_the_device_with_the_oldest_message(fleet, fill_disks, name, blamed):
    old_device(fleet, "valve").subscribe("valves/#").disconnect()
    fleet.produce(pb.Record(key=b"valves/7", value=b"close"))
    old_device(fleet, "service").subscribe(name).disconnect()
    for _ in range(3):
        fleet.produce(*noise(500))
    make_overdue(fleet)
    fill_disks(seconds=3)
    request = pb.ProduceRequest(batches=[{"topic": "mqtt", "rows": {"records": noise(1)}}])
    assert blamed in fleet.call(fleet.keeper.api.produce, request).error.message
    assert blamed in next(fleet.keeper.broker.parts.hold_reports.findings()).message


@pytest.mark.sweep(quick=0)
def test_one_absent_device_never_stops_the_topic_on_a_disk_that_is_already_filling(fleet, fill_disks):
    old_device(fleet, "valve").subscribe("valves/#").disconnect()
    fleet.produce(pb.Record(key=b"valves/7", value=b"close"))
    for _ in range(6):
        fleet.produce(*noise(500))
    fill_disks(seconds=6)
    sender = fleet.client(1).connect()
    for _ in range(60):
        pass_days(fleet.world, 8, seconds=0.5)
        assert sender.publish("a", b"x") == Reason.SUCCESS
    assert len(stored_offsets(fleet.world, "mqtt")) < 100
    assert old_device(fleet, "valve").take_payloads() == [b"close"]


@pytest.mark.usefixtures("short_pauses")
def test_a_fleet_that_is_owed_everything_stops_writes_under_each_leader(fleet, fill_disks, monkeypatch):
    for number in range(20):
        old_device(fleet, f"valve {number}").subscribe(f"valves/{number}").disconnect()
    for _ in range(3):
        fleet.produce(*(pb.Record(key=b"valves/%d" % (at % 20), value=bytes(1000)) for at in range(500)))
    make_overdue(fleet)
    fill_disks(seconds=2)
    monkeypatch.setattr(Compactor, "copy_forward", lambda *_: None)  # the new leader's pass may take long
    transfer(fleet.world, "mqtt")
    request = pb.ProduceRequest(batches=[{"topic": "mqtt", "rows": {"records": noise(1)}}])
    for _ in range(200):
        code = fleet.call(fleet.keeper.api.produce, request).error.code
        assert code != pb.OK
        fleet.world.run(0.005)
    assert code == pb.STORAGE_FULL


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("short_pauses")
def test_other_devices_messages_leave_the_disk_unless_a_group_needs_them(fleet):
    fleet.client(0).resume("valve", **MONTH).subscribe("valves/#").disconnect()
    stuck = fleet.client(1, acks=False).resume("stuck").subscribe("other")
    fleet.produce(pb.Record(key=b"valves/7", value=b"close"))
    first_ms = fleet.replica.partition.last_append_time_ms
    for turn in range(6):
        fleet.produce(*noise(500))
        stuck.take_payloads()
        finished = stuck.last_taken if turn else stuck.last_taken[1:]  # it never acknowledges its first message
        stuck.feed(*(client_packets.ack(PUBACK, one.packet_id) for one in finished))
    commit(fleet.world, "billing", 2501, topic="mqtt")
    await_matches(fleet)
    size_bytes = fleet.replica.log.size_bytes
    pass_days(fleet.world, 8, seconds=8)
    assert stored_offsets(fleet.world, "mqtt") == [0, 1, *range(2500, 3001)]  # the last record of a pass stays
    # Clients see no gaps. For them, the log starts after what is kept for sessions.
    assert fetched(fleet.world, fetch(fleet.keeper, 2501, topic="mqtt")).log_start_offset == 2501
    refusal = fetched(fleet.world, fetch(fleet.keeper, 0, topic="mqtt")).error
    assert (refusal.code, refusal.log_start_offset) == (pb.OUT_OF_RANGE, 2501)
    questions = [{"topic": "mqtt", "earliest": True}, {"topic": "mqtt", "timestamp_ms": 1}]
    listed = fleet.call(fleet.keeper.api.list_offsets, pb.ListOffsetsRequest(partitions=questions))
    assert [one.offset for one in listed.offsets] == [2501, 2501]
    (hold,) = fleet.keeper.broker.parts.holds.by_leader.values()
    session, group = hold.overdue
    assert (session.reader.name, session.reader.unread_max) == ("ANONYMOUS/valve", 1)
    assert session.size_bytes < 10_000
    assert session.oldest_ms == first_ms
    assert hold.of(Standing.FIRM) == group  # it is the one to blame if a disk fills
    commit(fleet.world, "billing", 3001, topic="mqtt")
    fleet.world.run(12)
    assert stored_offsets(fleet.world, "mqtt") == [0, 1, 3000]
    assert fleet.replica.log.size_bytes < size_bytes / 3
    assert fleet.client(2).resume("valve").take_payloads() == [b"close"]
    assert len(fleet.client(2).resume("stuck").take_payloads()) == 1


@pytest.mark.usefixtures("short_pauses")
@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seed", range(2))
def test_each_session_gets_exactly_its_messages_through_passes_and_changes_of_leader(fleet, seed):
    rng = Random(seed)
    topics = ["a/0", "a/1", "b"]
    # By client id: its filter, and the topics that it matches. Two sessions have the same filter.
    wanted = {"x": ("a/0", ["a/0"]), "y": ("a/+", topics[:2]), "z": ("a/+", topics[:2]), "s": ("$share/g/b", ["b"])}
    for name, (pattern, _) in wanted.items():
        fleet.client(0).resume(name, SessionExpiryInterval=NEVER).subscribe(pattern).disconnect()
    sent = []  # the topics; a message's payload is its index here
    got = {name: [] for name in wanted}
    for turn in range(1, 6):
        for _ in range(4):
            sent.append(rng.choice(topics))
            fleet.produce(*noise(rng.randrange(40)), pb.Record(key=sent[-1].encode(), value=b"%d" % (len(sent) - 1)))
        await_matches(fleet)
        pass_days(fleet.world, 5 * turn, seconds=rng.uniform(0, 4))
        if rng.random() < 0.4:
            replace_keeper(fleet)
        for name in wanted if turn == 5 else rng.sample(sorted(wanted), 1):
            device = fleet.client(rng.randrange(3)).resume(name, SessionExpiryInterval=NEVER)
            got[name] += map(int, device.take_payloads(2))
            device.disconnect()
    assert fleet.replica.partition.compaction.passes
    assert got == {name: [at for at, one in enumerate(sent) if one in own] for name, (_, own) in wanted.items()}
    pass_days(fleet.world, 40)
    end = fleet.replica.high_watermark
    fleet.world.run_until(lambda: fleet.replica.log_start_offset == end, 60, "the log is still held")
