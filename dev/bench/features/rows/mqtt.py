"""MQTT's port, with paho."""

from dev.bench.features.messages import large_messages, messages
from dev.bench.features.row import row
from dev.bench.features.site import WAIT_SECONDS
from tests.harness.waiting import until
from tests.node.mqtt.clients import Device


def device_of(site):
    device = Device(site.name())
    if context := site.ssl_context():
        device.tls_set_context(context)
    return site.stack.enter_context(device.open(site.addresses("mqtt").split(",")[0]))


def deliver(site, size, qos, subscribers=1, made=messages, *, retain=False):
    """The cost is that of a publish with one of its deliveries."""
    root = site.name()
    listeners = [device_of(site) for _ in range(subscribers)]
    for listener in listeners:
        listener.listen(f"{root}/+/state", qos)
    sender = device_of(site)
    sent = made(size)
    with site.meter(size * subscribers):
        for message in sent:
            sender.publish(f"{root}/{message.key}/state", message.value, qos, retain)
        until(lambda: all(len(one.got) == size for one in listeners), "all have arrived", 0.05, seconds=WAIT_SECONDS)


ROWS = [
    *(row(f"mqtt.qos-{qos}", "send", 300, deliver, qos=qos) for qos in range(3)),
    row("mqtt.qos-1-to-10", "send", 200, deliver, qos=1, subscribers=10),
    row("mqtt.retained", "send", 300, deliver, qos=1, retain=True),
    row("mqtt.100kB", "send 100kB", 50, deliver, qos=1, made=large_messages),
]
