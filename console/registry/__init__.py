"""The schema registry's port, with Confluent's HTTP API."""
