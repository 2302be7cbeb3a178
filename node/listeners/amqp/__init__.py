"""The AMQP 0-9-1 protocol, with the extensions of RabbitMQ."""
