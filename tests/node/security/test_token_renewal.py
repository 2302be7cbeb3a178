"""Three clients send and receive on three nodes, through more than two token lifetimes and a change of keys.

Each step waits for progress, and the clock skew outlasts the test, so a stall expires no token. Instead, withdrawing
the first key ends every login that was not renewed. test_sign_on.py covers expiry.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import confluent_kafka as ck
import pytest

import quorumlog
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import LOG, fresh
from tests.node.security.oidc import Key, TokenSite, running_provider

pytestmark = [pytest.mark.slow, pytest.mark.processes]
LIFETIME = 4
BURST, PAUSE = 50, 0.5


class Load:
    def __init__(self, provider):
        self.sent, self.received, self.stop = [], [], threading.Event()
        self._provider, self._tokens = provider, []

    def token(self):
        def ask():
            with suppress(quorumlog.Retriable):  # the provider has stalled
                return self._provider.credentials()

        self._tokens.append(token := until(ask, "a token"))
        return token

    def renewals(self):
        return len(self._tokens)

    def take(self, value, redelivered):
        """A stall can cause an election, after which a queue delivers its unacknowledged messages again."""
        if not (redelivered and value in self.received):
            self.received.append(value)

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
        quorumlog.connect(site.bootstrap, token=load.token) as client,
        client.producer() as producer,
        client.consumer(topic, group=fresh(), start="earliest", session_timeout=2 * WAIT) as consumer,
        client.worker(jobs, prefetch=500) as worker,
        ThreadPoolExecutor() as pool,
    ):
        working = pool.submit(worker.run, lambda job: load.take(job.value, job.redelivered))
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
        "oauth_cb": lambda _: (load.token(), time.time() + LIFETIME / 2),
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
    with site.amqp(load.token(), node=2) as connection:

        def take(channel, method, _, body):
            load.take(body, method.redelivered)
            channel.basic_ack(method.delivery_tag)

        (channel := connection.channel()).queue_declare(name := fresh(), durable=True)
        channel.basic_consume(name, take)
        for number, burst in enumerate(load.bursts(), 1):
            if number % 5 == 0:
                connection.update_secret(load.token(), "renewal")
            for value in burst:
                channel.basic_publish("", name, value)
            connection.process_data_events(0.01)


@pytest.mark.sweep(quick=0)
def test_no_message_is_lost_across_renewals_and_a_change_of_keys():
    with (
        running_provider() as provider,
        TokenSite(provider, 3, oidc_clock_skew_seconds=600, oidc_keys_refresh_seconds=1) as site,
        ThreadPoolExecutor() as pool,
    ):

        def publish(*keys):
            provider.change(keys, seconds=LIFETIME)
            line = f"keys of {provider.issuer} are {[key.jwk['kid'] for key in keys]}"
            until(lambda: all(line in node.output() for node in site.processes), "the nodes to have the keys", 0.1)

        def await_all(count, targets, what):
            def reached():
                assert not [one.result() for one in running if one.done()]
                return all(count(load) > target for load, target in zip(loads, targets, strict=True))

            until(reached, what, 0.1, seconds=2 * WAIT)

        def await_renewal():
            await_all(Load.renewals, [load.renewals() for load in loads], "new tokens")
            await_all(lambda load: len(load.received), [len(load.sent) for load in loads], "messages after that")

        site.group("all topic", "all group", name="shop")
        publish(old := provider.keys[0], new := Key())
        loads = [Load(provider) for _ in range(3)]
        running = [pool.submit(run, site, load) for run, load in zip((native, confluent, pika), loads, strict=True)]
        try:
            await_renewal()
            publish(new, old)
            for _ in range(3):  # the first of these tokens may have been signed before the change
                await_renewal()
            assert '"reason"' not in site.logs()
            publish(new)
            await_renewal()
        finally:
            for load in loads:
                load.stop.set()
        for future, load in zip(running, loads, strict=True):
            future.result()
            assert sorted(load.received) == sorted(load.sent)
        # After a stall, librdkafka may log in again with its old token and be given the whole skew. It then reconnects.
        assert [line for line in site.logs().splitlines() if '"reason"' in line and '"kafka"' not in line] == []
