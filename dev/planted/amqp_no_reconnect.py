"""Stays alive without its connection. The twin connects again."""

from dev.planted import amqp, ledger


def command(is_buggy):
    amqp.publish_and_check()


def worker(is_buggy):
    amqp.consume(reconnects=not is_buggy)


if __name__ == "__main__":
    ledger.main(command=command, worker=worker)
