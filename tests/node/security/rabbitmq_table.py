"""RabbitMQ's access-control table: each operation, with the names that each pattern must match.

They use the queue `q`, the topic exchanges `x` and `y`, and a binding from `x` to `q`.
"""

import re

from pika.exceptions import ChannelClosedByBroker

DEAD_LETTERS, ALTERNATE = {"x-dead-letter-exchange": "x"}, {"alternate-exchange": "x"}
TABLE = [
    (lambda on: on.queue_declare("q", passive=True), {}),
    (lambda on: on.exchange_declare("x", passive=True), {}),
    (lambda on: on.queue_declare("q", durable=True), {"configure": "q"}),
    (lambda on: on.exchange_declare("x", "topic"), {"configure": "x"}),
    (lambda on: on.queue_declare("", exclusive=True), {"configure": "amq.gen-"}),
    (
        lambda on: on.queue_declare("d", durable=True, arguments=DEAD_LETTERS),
        {"configure": "d", "read": "d", "write": "x"},
    ),
    (lambda on: on.exchange_declare("e", arguments=ALTERNATE), {"configure": "e", "read": "e", "write": "x"}),
    (lambda on: on.queue_delete("d"), {"configure": "d"}),
    (lambda on: on.exchange_delete("e"), {"configure": "e"}),
    (lambda on: on.queue_bind("q", "x", "#"), {"write": "q", "read": "x"}),
    (lambda on: on.queue_bind("q", "y", "k"), {"write": "q", "read": "y"}),
    (lambda on: on.queue_unbind("q", "y", "other"), {"write": "q", "read": "y"}),
    (lambda on: on.exchange_bind("y", "x"), {"write": "y", "read": "x"}),
    (lambda on: on.exchange_unbind("y", "x", "other"), {"write": "y", "read": "x"}),
    (lambda on: on.basic_publish("x", "k", b"", mandatory=True), {"write": "x"}),
    (lambda on: on.basic_publish("", "q", b"", mandatory=True), {"write": "amq.default"}),
    (lambda on: on.basic_get("q"), {"read": "q"}),
    (lambda on: on.basic_consume("q", lambda *_: None), {"read": "q"}),
    (lambda on: on.queue_purge("q"), {"read": "q"}),
]


def declare(channel):
    channel.queue_declare("q", durable=True)
    for name in "xy":
        channel.exchange_declare(name, "topic")
    channel.queue_bind("q", "x", "#")


def is_allowed(connection, operation):
    (channel := connection.channel()).confirm_delivery()
    try:
        operation(channel)
    except ChannelClosedByBroker as refusal:
        if refusal.reply_code != 403:
            raise
        return False
    channel.close()
    return True


def check_table(connection, permit):
    """Each listed name is needed, even with all other rights, and together they are enough."""
    rights = "configure", "write", "read"
    for row, (operation, names) in enumerate(TABLE):
        for right, name in names.items():
            permit(**dict.fromkeys(rights, ".*") | {right: f"^(?!{re.escape(name)})"})
            assert not is_allowed(connection, operation), (row, right)
        permit(**dict.fromkeys(rights, "") | {right: f"^{re.escape(name)}" for right, name in names.items()})
        assert is_allowed(connection, operation), row
