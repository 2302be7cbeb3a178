"""MQTT without IO: packets, messages, and the replicated state of sessions."""
