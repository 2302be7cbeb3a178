"""Acknowledges a job before the work. The twin acknowledges after it."""

from dev.planted import amqp, ledger


def command(is_buggy):
    amqp.publish_and_check()


def worker(is_buggy):
    amqp.consume(acks_first=is_buggy)


if __name__ == "__main__":
    ledger.main(command=command, worker=worker)
