"""paho-mqtt clients that collect what they get."""

import paho.mqtt.client as mqtt

from tests.harness.waiting import until


class Device(mqtt.Client):
    """`open`, `listen` and `send` are paho's `connect`, `subscribe` and `publish`, but wait for the node's answer."""

    def __init__(self, name="", **options):
        super().__init__(mqtt.CallbackAPIVersion.VERSION2, name, reconnect_on_failure=False, **options)
        self.got = []  # all messages so far
        self.granted = []  # the code of each SUBACK since the last `listen`
        self.connack_reason = None
        self.session_present = None
        self.on_message = lambda _client, _userdata, message: self.got.append(message)
        self.on_subscribe = lambda _client, _userdata, _packet_id, codes, _properties: self.granted.append(codes[0])
        self.on_connect = self._on_connack

    def _on_connack(self, _client, _userdata, flags, reason, _properties):
        self.session_present = flags.session_present
        self.connack_reason = reason

    def open(self, address):
        host, port = address.rsplit(":", 1)
        self.connack_reason = None
        self.connect(host, int(port))
        self.loop_start()
        until(lambda: self.connack_reason is not None, "CONNACK")
        return self

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.disconnect()
        self.loop_stop()

    def listen(self, name, qos=1):
        self.granted.clear()
        self.subscribe(name, qos)
        until(lambda: self.granted, "SUBACK")
        return self.granted[0]

    def send(self, topic, *payloads, qos=1, **options):
        sent = [self.publish(topic, payload, qos, **options) for payload in payloads]
        until(lambda: all(one.is_published() for one in sent), "acknowledgements")

    def payloads(self, count):
        """Wait until `count` messages have come in all, and return the payloads of all so far."""
        until(lambda: len(self.got) >= count, f"{count} messages")
        return [one.payload for one in self.got]
