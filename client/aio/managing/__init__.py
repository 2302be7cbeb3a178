"""Administration of the cluster, its users, its consumer groups, and its AMQP and MQTT ports."""
