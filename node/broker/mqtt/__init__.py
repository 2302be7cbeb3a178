"""MQTT on one log: each node's hub reads it once for all its clients, and its leader is the keeper of sessions."""
