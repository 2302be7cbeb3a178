"""Subscribes once, and so hears nothing after a reconnect. The twin subscribes whenever it has connected."""

import os
import sys
import time

from paho.mqtt import client as mqtt

from dev.planted import ledger

LAST_READING = 0
"""Sent after all other readings, which are numbered from 1."""
PATIENCE_SECONDS = 15


def connect():
    host, port = os.environ["QUORUMLOG_MQTT"].split(",")[0].split(":")
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2)
    client.reconnect_delay_set(min_delay=1, max_delay=2)
    client.connect(host, int(port))
    return client


def command(is_buggy):
    """A clean session may miss readings while it is away. It must hear those that come when all is well again."""
    client = connect()
    client.loop_start()
    for reading in ledger.jobs():
        client.publish("sensors/1", reading, qos=1)
    deadline = time.monotonic() + PATIENCE_SECONDS
    while LAST_READING not in ledger.done() and time.monotonic() < deadline:
        client.publish("sensors/1", LAST_READING, qos=1)
        time.sleep(0.5)
    is_heard = LAST_READING in ledger.done()
    print(f"checked the subscriber: it {'hears' if is_heard else 'is deaf'}")
    sys.exit(0 if is_heard else 1)


def worker(is_buggy):
    client = connect()
    client.on_message = lambda client, userdata, message: ledger.do(message.payload)
    if is_buggy:
        client.subscribe("sensors/#", qos=1)
    else:
        client.on_connect = lambda *_: client.subscribe("sensors/#", qos=1)
    client.loop_forever()


if __name__ == "__main__":
    ledger.main(command=command, worker=worker)
