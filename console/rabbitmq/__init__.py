"""RabbitMQ's management HTTP API, served by the console process at `management_address`."""
