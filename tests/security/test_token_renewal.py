"""Three clients send and receive on three nodes, through more than two token lifetimes and a change of keys."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import confluent_kafka as ck
import pytest

import quorumlog
from quorumlog.proto.oidc.formats import unverified_claims
from tests.harness.waiting import WAIT, until
from tests.kafka.cluster import LOG, fresh
from tests.security.oidc import Key, TokenSite, running_provider

pytestmark = pytest.mark.slow
LIFETIME, SKEW = 8, 4
BURST, PAUSE = 50, 0.5


class Load:
    def __init__(self):
        self.sent, self.received, self.stop = [], [], threading.Event()

    def bursts(self):
        """Values to send. After `stop`, the bursts are empty, until everything has arrived."""
        while not self.stop.wait(PAUSE):
            self.sent += (burst := [b"%d" % (len(self.sent) + n) for n in range(BURST)])
            yield burst
        deadline = time.monotonic() + WAIT
        while len(self.received) < len(self.sent) and time.monotonic() < deadline:
            time.sleep(PAUSE)
            yield []


def native(site, load):
    """From a topic, through a consumer group, to a queue's worker."""
    topic, jobs = site.topic(3), site.native.queues.create(fresh()).name
    with (
        quorumlog.connect(site.bootstrap, token=site.provider.credentials) as client,
        client.producer() as producer,
        client.consumer(topic, group=fresh(), start="earliest") as consumer,
        client.worker(jobs, prefetch=500) as worker,
        ThreadPoolExecutor() as pool,
    ):
        working = pool.submit(worker.run, lambda job: load.received.append(job.value))
        try:
            for burst in load.bursts():
                for value in burst:
                    producer.send(topic, value, key=value)
                while records := consumer.poll(timeout=0.05):
                    for record in records:
                        producer.send(jobs, record.value)
        finally:
            worker.stop()
        working.result()


def confluent(site, load):
    topic, errors = site.topic(3), []
    settings = {
        "bootstrap.servers": site.kafka,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "OAUTHBEARER",
        "oauth_cb": lambda _: (token := site.provider.credentials(), unverified_claims(token)["exp"]),
        "logger": LOG,
    }
    producer = ck.Producer(settings | {"enable.idempotence": True})
    with closing(ck.Consumer(settings | {"group.id": fresh(), "auto.offset.reset": "earliest"})) as consumer:
        consumer.subscribe([topic])
        for burst in load.bursts():
            for value in burst:
                producer.produce(topic, value, value, on_delivery=lambda error, _: errors.append(error))
            producer.poll(0)
            load.received += [one.value() for one in consumer.consume(1000, 0.01)]
    assert producer.flush(WAIT) == 0
    assert errors == [None] * len(load.sent)


def pika(site, load):
    with site.amqp(token := site.provider.credentials(), node=2) as connection:

        def take(channel, method, _, body):
            load.received.append(body)
            channel.basic_ack(method.delivery_tag)

        (channel := connection.channel()).queue_declare(name := fresh(), durable=True)
        channel.basic_consume(name, take)
        for burst in load.bursts():
            if unverified_claims(token)["exp"] - time.time() < LIFETIME / 4:
                connection.update_secret(token := site.provider.credentials(), "renewal")
            for value in burst:
                channel.basic_publish("", name, value)
            connection.process_data_events(0.01)


def test_no_message_is_lost_or_repeated_and_no_stream_ends():
    with (
        running_provider() as provider,
        TokenSite(provider, 3, oidc_clock_skew_seconds=SKEW, oidc_keys_refresh_seconds=4) as site,
        ThreadPoolExecutor() as pool,
    ):
        provider.change(seconds=LIFETIME)
        site.group("all topic", "all group", name="shop")
        old, new, loads = provider.keys[0], Key(), {run: Load() for run in (native, confluent, pika)}
        running = [pool.submit(run, site, load) for run, load in loads.items()]
        try:
            until(lambda: all(load.received for load in loads.values()) or any(one.done() for one in running))
            for keys in [new, old], [new]:
                provider.change(keys)
                time.sleep(LIFETIME + SKEW)
        finally:
            for load in loads.values():
                load.stop.set()
        for future, (run, load) in zip(running, loads.items(), strict=True):
            future.result()
            print(run.__name__, len(load.sent), len(load.received))
            assert sorted(load.received) == sorted(load.sent)
        assert site.logs().count(f"keys are {[new.jwk['kid']]}") == 3
        assert [line for line in site.logs().splitlines() if '"reason"' in line] == []
