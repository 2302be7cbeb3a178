"""Sends and takes jobs, and reads their dead letters."""

import time

import quorumlog


def send(client, topic, *values, **options):
    with client.producer() as producer:
        for value in values:
            producer.send(topic, value, **options)


def take(client, name, count, settle=quorumlog.Job.ack):
    """Receive `count` jobs from the queue, then settle each, and return their values."""
    with client.worker(name, prefetch=count) as worker:
        jobs = [next(worker) for _ in range(count)]
        for job in jobs:
            settle(job)
    return [job.value for job in jobs]


def dead_letters(client, name, count):
    """Wait until the queue has at least `count` dead letters, and return them without removing any."""
    while len(letters := client.queues.peek(f"{name}.dead", limit=100)) < count:
        time.sleep(0.05)
    return letters


def errors(client, name, count):
    """Wait like `dead_letters`, and return the error text of each dead letter, by its value."""
    return {one.value: dict(one.headers)["ql-dead-error"].decode() for one in dead_letters(client, name, count)}
