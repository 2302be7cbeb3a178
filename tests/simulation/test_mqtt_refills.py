"""A step waits for clients that refill their window, and for nothing else."""

import pytest

from quorumlog.node.broker.mqtt import refills

pytestmark = pytest.mark.simulated

WINDOW = 20


def await_answers(client, count):
    client.world.run_until(lambda: len(client.packets) >= count, 5, "no PUBACK")


@pytest.mark.parametrize("node", [0, 1])
def test_a_window_takes_one_commit(fleet, node):
    reader = fleet.client(2).connect().subscribe("a")
    writer = fleet.client(node).connect()
    entries_before = fleet.replica.raft.last_index
    payloads = [b"%d" % number for number in range(20 * WINDOW)]
    for sent, payload in enumerate(payloads):
        await_answers(writer, sent + 1 - WINDOW)
        writer.send("a", payload)
        fleet.world.run(0.00002)
    await_answers(writer, len(payloads))
    steps = (fleet.replica.raft.last_index - entries_before) / 2  # each is a receipt and a batch
    assert steps <= len(payloads) / WINDOW + 3
    assert writer.early_tcp_acks >= steps - 3  # or Nagle's algorithm would hold a real client's refills back
    assert not reader.early_tcp_acks
    assert reader.take_payloads() == payloads


@pytest.mark.parametrize(
    ("burst", "payload_bytes", "sender", "pause_seconds", "waits"),
    [
        (WINDOW, 1, "same", 0, True),
        (WINDOW, 1, "other", 0, False),
        (WINDOW, 1, "same", refills.WAIT_SECONDS_MAX, False),
        (refills.WINDOW_MIN - 1, 1, "same", 0, False),
        (WINDOW, 10_000, "same", 0, False),
    ],
)
def test_only_a_refill_waits_and_not_for_ever(fleet, burst, payload_bytes, sender, pause_seconds, waits):
    clients = {name: fleet.client(0).connect() for name in ("same", "other")}
    uplink = fleet.nodes[0].broker.parts.mqtt.hub.uplink
    clients["same"].publish("a", *[bytes(payload_bytes)] * burst)
    fleet.world.run(pause_seconds)
    clients[sender].send("a")
    fleet.world.run(0.00002)
    assert bool(uplink._waiting_writes) == waits
    await_answers(clients[sender], 1)


def test_no_step_waits_for_refills_with_qos_2(fleet):
    writer = fleet.client(0).connect()
    for _ in range(WINDOW):
        writer.send("a", qos=2)
    await_answers(writer, WINDOW)
    writer.send("a", qos=2)
    fleet.world.run(0.00002)
    assert not fleet.nodes[0].broker.parts.mqtt.hub.uplink._waiting_writes
