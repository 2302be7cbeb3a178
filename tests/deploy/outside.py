"""`outside.py TLS HOST GRPC_PORT KAFKA_PORT AMQP_PORT MQTT_PORT`: writes and reads with all four clients."""

import ssl
import sys
import uuid

import confluent_kafka as ck
import pika
from paho.mqtt import publish, subscribe

import quorumlog

tls, host, grpc_port, kafka_port, amqp_port, mqtt_port = sys.argv[1:]
name, partitions = f"outside-{uuid.uuid4()}", range(3)
kafka = {
    "bootstrap.servers": f"{host}:{kafka_port}",
    "security.protocol": "SSL",
    "ssl.ca.location": f"{tls}/ca.crt",
    "ssl.certificate.location": f"{tls}/tls.crt",
    "ssl.key.location": f"{tls}/tls.key",
}

with quorumlog.connect(f"{host}:{grpc_port}", tls=tls) as client:
    client.topics.create(name, partitions=len(partitions), replicas=3)
    kafka_producer = ck.Producer(kafka)
    with client.producer() as producer:
        for partition in partitions:
            producer.send(name, b"grpc", partition=partition).result()
            kafka_producer.produce(name, b"kafka", partition=partition)
    assert kafka_producer.flush(60) == 0
    sent = {(partition, value) for partition in partitions for value in (b"grpc", b"kafka")}
    client.groups.reset(name, name, to=dict.fromkeys(partitions, 0))
    with client.consumer(name, group=name) as consumer:
        assert {(one.partition, one.value) for _, one in zip(sent, consumer, strict=False)} == sent

kafka_consumer = ck.Consumer(kafka | {"group.id": f"{name}-kafka", "auto.offset.reset": "earliest"})
kafka_consumer.subscribe([name])
assert {(one.partition(), one.value()) for one in kafka_consumer.consume(len(sent), 60)} == sent
kafka_consumer.close()

context = ssl.create_default_context(cafile=f"{tls}/ca.crt")
context.load_cert_chain(f"{tls}/tls.crt", f"{tls}/tls.key")
parameters = pika.ConnectionParameters(host, int(amqp_port), ssl_options=pika.SSLOptions(context, host))
with pika.BlockingConnection(parameters) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare(queue := f"{name}-amqp", durable=True)
    channel.basic_publish("", queue, b"amqp")
    assert next(channel.consume(queue, auto_ack=True, inactivity_timeout=60))[2] == b"amqp"

publish.single(name, b"mqtt", 1, True, host, int(mqtt_port), tls=context)
assert subscribe.simple(name, hostname=host, port=int(mqtt_port), tls=context).payload == b"mqtt"
