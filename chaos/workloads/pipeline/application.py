"""The two programs of the pipeline, as the manual teaches them: no flush, commit, ack or signal handler.

Usage: python -m quorumlog.chaos.workloads.pipeline.application consumer|worker BOOTSTRAP
"""

import logging
import sys

import quorumlog

INPUT = "purchases"
QUEUE = "packing"
OUTPUT = "shipments"
SESSION_SECONDS = 6.0

log = logging.getLogger("pipeline")


def consume(client: quorumlog.Client, producer: quorumlog.Producer) -> None:
    """Make a job of each purchase."""

    def enqueue(record: quorumlog.Record) -> None:
        producer.send(QUEUE, record.value)
        log.info("queued %d", record.offset)

    with client.consumer(INPUT, group="dispatch", session_timeout=SESSION_SECONDS) as consumer:
        consumer.run(enqueue)


def work(client: quorumlog.Client, producer: quorumlog.Producer) -> None:
    """Make a shipment of each job."""

    def ship(job: quorumlog.Job) -> None:
        producer.send(OUTPUT, job.value)
        log.info("shipped %d", job.offset)

    with client.worker(QUEUE) as worker:
        worker.run(ship, concurrency=8)


ROLES = {"consumer": consume, "worker": work}


def main(role: str, bootstrap: str) -> None:
    """Run one of `ROLES`. Each handled message is a line on standard output, at which signals are aimed."""
    log.addHandler(logging.StreamHandler(sys.stdout))
    log.setLevel(logging.INFO)
    with quorumlog.connect(bootstrap, lazy=True) as client, client.producer() as producer:
        ROLES[role](client, producer)


if __name__ == "__main__":
    main(*sys.argv[1:])
