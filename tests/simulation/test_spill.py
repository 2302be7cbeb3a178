"""A stuck or forgotten subscriber holds up only itself while the disk has room, and loses nothing."""

import random

import pytest

from quorumlog.node.broker.amqp import service, sized_log, spill_files
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.proto.amqp_fields import encode_properties
from tests.simulation.helpers.broadcast import Sender, Subscriber, one_node
from tests.simulation.helpers.bugs import bug, failures, recovers
from tests.simulation.helpers.disks import fail, on_disk
from tests.simulation.helpers.stored_bytes import set_limit, totals, write
from tests.simulation.scenes import founded, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

MEMORY_BYTES = 256 << 10
BODIES = [(b"%d" % number).ljust(20_000) for number in range(60)]


@pytest.fixture(autouse=True)
def _little_memory(monkeypatch):
    monkeypatch.setattr(service, "TRANSIENT_SHARE", (2 << 30) // MEMORY_BYTES)
    monkeypatch.setattr(sized_log, "PAGE_BYTES", 50_000)
    monkeypatch.setattr(sized_log, "PAGE_OFFSETS", 64)


def in_memory(node):
    return node.broker.parts.amqp._transient.size_bytes


def findings(node):
    return {one.subject: one.code for one in node.broker.parts.findings.look() if "TRANSIENT" in one.code}


def send(sender, bodies, step=4):
    for start in range(0, len(bodies), step):
        sender.broadcast(*bodies[start : start + step], seconds=0.02)
    sender.world.run(1.5)


def test_draining_parses_a_spilled_message_only_a_few_times(monkeypatch):
    monkeypatch.setattr(sized_log, "PAGE_BYTES", 2_000_000)
    world, cached, parsed = founded(), spill_files.SpillFiles.cached, []
    forgotten = Subscriber(world, 2, "forgotten", (False, True, False))
    send(Sender(world), BODIES, 1)
    monkeypatch.setattr(spill_files.SpillFiles, "cached", lambda *where: parsed.append(1) or cached(*where))
    assert forgotten.listen().bodies(len(BODIES)) == BODIES
    assert len(BODIES) / 2 < len(parsed) < 3 * len(BODIES)


@pytest.mark.main_path
@pytest.mark.parametrize(("bodies", "step"), [(BODIES, 1), ([b"%d" % number for number in range(1000)], 20)])
def test_the_others_get_the_broadcast_and_the_stuck_ones_get_it_later(bodies, step):
    world, names = founded(), ("forgotten", "deaf", "holding", "leaving")
    forgotten, deaf, holding, leaving = (Subscriber(world, 2, name, (False, True, False)) for name in names)
    deaf.listen().set_writable(False)
    holding.listen(no_ack=False)
    healthy, sender, node = Subscriber(world, 2, "healthy").listen(), Sender(world), world.nodes[2]
    send(sender, bodies, step)
    assert (healthy.bodies(0), len(sender.confirmed)) == (bodies, len(bodies))
    assert in_memory(node) <= MEMORY_BYTES / 2
    assert len(holding.deliveries) <= 2 * MEMORY_BYTES / 1024
    assert findings(node) == {f"queue {name}": "TRANSIENT_QUEUE_BEHIND" for name in names}

    leaving.close()
    deaf.set_writable(True)
    holding.call(Method.BASIC_CANCEL, b"tag", False)
    holding.call(Method.BASIC_RECOVER, True)
    holding.deliveries.clear()
    for subscriber in deaf, forgotten.listen(), holding.listen():
        assert subscriber.bodies(len(bodies)) == bodies
    world.run(1.5)
    assert (in_memory(node), on_disk(node), findings(node)) == (0, 0, {})


def test_many_publishers_and_stuck_subscribers_get_no_refusal_and_keep_their_order(monkeypatch):
    world, jobs = one_node(), []
    leaving, *stuck = (Subscriber(world, 1, f"q{number}") for number in range(12))
    healthy, senders = Subscriber(world, 1, "healthy").listen(), [Sender(world) for _ in range(4)]
    with monkeypatch.context() as patch:
        patch.setattr(cold := healthy.broker.context.cold, "submit", lambda *job: jobs.append(job))
        for sender, body in zip(senders, BODIES, strict=False):
            sender.broadcast(body, b"small")
        stuck[0].listen()
        world.run(0.1)
        senders[0].broadcast(b"last")
        leaving.close()
        world.run(1.5)
        assert in_memory(healthy.node) < 1.2 * MEMORY_BYTES
        assert healthy.node.api.pool.undelivered_bytes < 5 * len(BODIES[0])
    for job in jobs:
        cold.submit(*job)
    world.run(1)
    assert [len(one.confirmed) for one in senders] == [3, 2, 2, 2]
    for one in stuck[1:]:
        one.listen()
    assert [one.bodies(9) for one in stuck] == [healthy.bodies(9)] * 11


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(4))
def test_spilling_changes_nothing_for_a_client(seed, monkeypatch):
    def run():
        world, rng, held, spilled = one_node(), random.Random(seed), [], 0
        limits = [{}, {"x-max-priority": 2}, {"x-max-length": 70}, {"x-max-priority": 2, "x-max-length": 70}][seed % 4]
        client, sender = Subscriber(world, 1, "q", arguments=limits), Sender(world)
        for _ in range(200):
            if (choice := rng.random()) < 0.4:
                properties = encode_properties({"priority": bytes([rng.randrange(3)])})
                sender.broadcast(*(rng.randbytes(rng.choice((4, 9000))) for _ in range(4)), properties=properties)
            elif choice < 0.75:
                before = len(client.deliveries)
                client.send(Method.BASIC_GET, "q", False)
                world.run(0.05)
                held += [tag for tag, _, _ in client.deliveries[before:]]
            elif choice > 0.985:
                client.send(Method.QUEUE_PURGE, "q", True)
            elif held:
                client.send(Method.BASIC_NACK, held.pop(rng.randrange(len(held))), False, rng.random() < 0.5)
            world.run(0.02)
            spilled += bool(client.node.files.list_names("spill"))
        client.methods.clear()
        client.call(Method.BASIC_RECOVER, True)
        world.run(0.1)
        client.listen()
        world.run(2)
        assert (in_memory(client.node), on_disk(client.node)) == (0, 0)
        return client.deliveries, spilled > 0

    deliveries, spilled = run()
    monkeypatch.setattr(service, "TRANSIENT_SHARE", 16)
    assert (spilled, run()) == (True, (deliveries, False))


def test_spilled_messages_expire_into_their_dead_letter_queue():
    world, route = one_node(), {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    client = Subscriber(world, 1, "q", arguments={"x-message-ttl": 3000, **route})
    client.declare("dead", exclusive=True)
    client.queue = "dead"
    send(Sender(world), BODIES, 1)
    assert on_disk(client.node)
    assert sorted(client.listen().bodies(len(BODIES))) == sorted(BODIES)


@pytest.mark.parametrize("disk", ["nearly full", "failing", "hanging"])
def test_publishers_wait_for_a_bad_disk_and_nothing_is_lost(disk, monkeypatch):
    world, jobs = one_node(), []
    stuck, sender, node = Subscriber(world, 1, "q"), Sender(world), world.nodes[1]
    with monkeypatch.context() as patch:
        if disk == "nearly full":
            patch.setattr(node.broker.gate, "disk_free_bytes", node.broker.config.disk_free_bytes_min + 200_000)
        elif disk == "failing":
            patch.setattr(node.files, "create", fail)
        else:
            patch.setattr(node.broker.context.cold, "submit", lambda *job: jobs.append(job))
        send(sender, BODIES[:24], 1)
        assert 0 < len(sender.confirmed) < 24
        assert (on_disk(node) <= 100_000, findings(node)) == (True, {"queue q": "TRANSIENT_QUEUE_FULL"})
        if disk != "hanging":
            stuck.send(Method.BASIC_GET, "q", True)
            stuck.bodies(1)
    for job in jobs:
        node.broker.context.cold.submit(*job)
    send(sender, [])
    assert (len(sender.confirmed), stuck.listen().bodies(24)) == (24, BODIES[:24])


@pytest.mark.parametrize("job", ["_write", "_read", "_remove"])
def test_a_bug_in_a_file_job_is_reported_and_the_jobs_go_on_afterwards(job):
    world = one_node()
    stuck, sender = Subscriber(world, 1, "q"), Sender(world)
    with bug(spill_files, job):
        send(sender, BODIES[:20], 1)
        stuck.listen()
        world.run(2)
        assert failures(world)
    recovers(world)
    assert (stuck.bodies(20), len(sender.confirmed), on_disk(stuck.node)) == (BODIES[:20], 20, 0)


def test_a_damaged_file_stops_only_its_queue_until_it_can_be_read_and_a_start_deletes_all_files():
    world = one_node()
    stuck, node = Subscriber(world, 1, "q"), world.nodes[1]
    send(sender := Sender(world), BODIES)
    intact = node.files.read("spill/1")
    node.files.replace("spill/1", intact[:-1] + b"?")
    stuck.listen()
    send(sender, [b"last"])
    assert (findings(node), len(sender.confirmed)) == ({"queue q": "TRANSIENT_QUEUE_UNREADABLE"}, 61)
    node.files.replace("spill/1", intact)
    assert stuck.bodies(61) == [*BODIES, b"last"]

    stuck.set_writable(False)
    send(sender, BODIES)
    node.stop()
    assert on_disk(node)
    node.start()
    world.run(1)
    assert not on_disk(node)


@pytest.mark.sweep(quick=0)
def test_it_counts_towards_the_stored_bytes_of_its_team_and_leaves_room_for_durable_writes():
    world, _ = with_topic()
    set_limit(world, 1_000_000)
    stuck, sender = Subscriber(world, 2, "tq"), Sender(world)
    send(sender, BODIES[:42], 1)
    assert {total // 100_000 for total in totals(world)} == {on_disk(stuck.node) // 100_000} == {4}
    assert (len(sender.confirmed) < 42, write(world, 0)) == (True, 0)
    stuck.call(Method.QUEUE_PURGE, "tq", False)
    world.run(2.5)
    assert ({total // 10_000 for total in totals(world)}, len(sender.confirmed)) == ({1}, 42)
