"""Each port with mutual TLS. The bases are those without TLS."""

from functools import partial

from dev.bench.features.row import Row, consume, job, send, wait
from dev.bench.features.rows import amqp, kafka, mqtt
from dev.bench.features.site import WithTls

ROWS = [
    Row("tls.send", "send", 4000, send, WithTls),
    Row("tls.consume", "consume", 4000, consume, WithTls),
    Row("tls.job", "job", 1000, job, WithTls),
    Row("tls.wait", "wait", 15, wait, WithTls),
    Row("tls.kafka-produce", "send", 4000, kafka.produce, WithTls),
    Row("tls.kafka-consume", "consume", 4000, kafka.consume, WithTls),
    Row("tls.amqp-publish", "send", 1000, amqp.publish, WithTls),
    Row("tls.amqp-consume", "job", 1000, amqp.consume, WithTls),
    Row("tls.mqtt-qos-1", "send", 300, partial(mqtt.deliver, qos=1), WithTls),
]
