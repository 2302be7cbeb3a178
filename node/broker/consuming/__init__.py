"""Consumes a queue from any node, through the relay to its leaders. AMQP and the `Consume` call build on it."""
