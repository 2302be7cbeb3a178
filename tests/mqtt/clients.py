"""paho-mqtt clients that collect what they get."""

import paho.mqtt.client as mqtt

from tests.harness.waiting import until


class Device(mqtt.Client):
    def __init__(self, name="", **options):
        super().__init__(mqtt.CallbackAPIVersion.VERSION2, name, reconnect_on_failure=False, **options)
        self.got, self.granted, self.answer, self.present = [], [], None, None
        self.on_message = lambda _, __, message: self.got.append(message)
        self.on_subscribe = lambda _, __, ___, codes, ____: self.granted.append(codes[0])
        self.on_connect = self._on_answer

    def _on_answer(self, _, __, flags, reason, ___):
        self.present, self.answer = flags.session_present, reason

    def open(self, address):
        host, port = address.rsplit(":", 1)
        self.answer = None
        self.connect(host, int(port))
        self.loop_start()
        until(lambda: self.answer is not None, "CONNACK")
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
        until(lambda: len(self.got) >= count, f"{count} messages")
        return [one.payload for one in self.got]
