"""Lets any node serve any AMQP queue: topology changes, publishing and consuming across the cluster."""
