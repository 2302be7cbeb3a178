"""Runs as the administrator in a deployment with permissions on, and tries each port as a new user and as a guest."""

import base64
import http.client
import os
import ssl

import confluent_kafka as ck
import pika
import pytest
from paho.mqtt import MQTTException, publish

import quorumlog

bootstrap, tls, password = os.environ["QUORUMLOG_BOOTSTRAP"], os.environ["QUORUMLOG_CLIENT_TLS"], "billing-password"
host, trust = bootstrap.partition(":")[0], ssl.create_default_context(cafile=f"{tls}/ca.crt")


def amqp(*login):
    credentials, options = pika.PlainCredentials(*login), pika.SSLOptions(trust, host)
    pika.BlockingConnection(pika.ConnectionParameters(host, 5671, credentials=credentials, ssl_options=options)).close()


def mqtt(user, secret):
    publish.single(
        f"devices/{user}", b"on", 1, False, host, 8883, auth={"username": user, "password": secret}, tls=trust
    )


def console(*login):
    connection = http.client.HTTPSConnection(host, 7370, context=trust)
    token = base64.b64encode(":".join(login).encode()).decode()
    connection.request("GET", "/api/topics", headers={"Authorization": f"Basic {token}"})
    return connection.getresponse().status


with quorumlog.connect() as admin:
    admin.users.create("billing", password)
    admin.acls.add(quorumlog.Acl("billing", "read", "topic", "invoices"))  # opening a virtual host needs one
    admin.acls.add(quorumlog.Acl("*", "write", "mqtt-topic", "devices/{user}"))
with quorumlog.connect(bootstrap, tls=tls, user="billing", password=password) as user:
    with pytest.raises(quorumlog.NotAuthorized):
        user.topics.create("denied")
    assert user.acls.enabled()
sasl = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "billing", "sasl.password": password}
kafka = {"bootstrap.servers": f"{host}:9092", "security.protocol": "SASL_SSL", "ssl.ca.location": f"{tls}/ca.crt"}
assert ck.Producer(kafka | sasl).list_topics(timeout=60).brokers
amqp("billing", password)
assert (console("billing", password), console("guest", "guest")) == (200, 401)
with pytest.raises(pika.exceptions.AMQPConnectionError, match="ACCESS_REFUSED"):
    amqp("guest", "guest")
mqtt("billing", password)
with pytest.raises(MQTTException, match="Not authorized"):
    mqtt("guest", "guest")
