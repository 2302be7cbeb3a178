"""One MQTT client's use of the cluster: its permissions, its session, and its messages in both directions."""
