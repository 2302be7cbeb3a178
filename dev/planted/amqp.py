"""A correct AMQP publisher and consumer. Changing a keyword argument from its default plants one bug."""

import itertools
import os
import signal
import time

import pika
from pika.adapters.utils.connection_workflow import AMQPConnectorException

from dev.planted import ledger

ADDRESSES = itertools.cycle(os.environ["QUORUMLOG_AMQP"].split(","))
PERSISTENT = pika.BasicProperties(delivery_mode=2)
CONNECTION_ERRORS = (pika.exceptions.AMQPError, AMQPConnectorException, OSError)


def open_channel():
    channel = pika.BlockingConnection(pika.URLParameters(f"amqp://{next(ADDRESSES)}")).channel()
    channel.queue_declare("jobs", durable=True)
    return channel


def publish_and_check(*, confirms=True):
    channel = None
    for job in ledger.jobs():
        while True:
            try:
                if channel is None:
                    channel = open_channel()
                    if confirms:
                        channel.confirm_delivery()
                channel.basic_publish("", "jobs", str(job).encode(), PERSISTENT)
                break
            except CONNECTION_ERRORS as error:
                print(f"job {job} is sent again after {error!r}")
                channel = None
                time.sleep(0.5)
    ledger.check(last_job=job, patience_seconds=20)


def consume(*, acks_first=False, reconnects=True):
    while True:
        try:
            channel = open_channel()
            channel.basic_qos(prefetch_count=10)
            for delivery, _, body in channel.consume("jobs"):
                if acks_first:
                    channel.basic_ack(delivery.delivery_tag)
                ledger.do(body)
                if not acks_first:
                    channel.basic_ack(delivery.delivery_tag)
        except CONNECTION_ERRORS as error:
            print(f"the connection is lost: {error!r}")
        if not reconnects:
            signal.pause()  # as in a web server whose consumer thread has died
        time.sleep(0.5)
