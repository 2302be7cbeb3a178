"""Imports and exports RabbitMQ's definitions.json. Only `transfer` talks to a cluster."""
