"""Publishes without confirms. The twin waits for each, and sends again without one."""

from dev.planted import amqp, ledger


def command(is_buggy):
    amqp.publish_and_check(confirms=not is_buggy)


def worker(is_buggy):
    amqp.consume()


if __name__ == "__main__":
    ledger.main(command=command, worker=worker)
