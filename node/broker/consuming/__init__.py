"""Both ends of consuming a queue from any node, through the relay. AMQP, `Consume` and MQTT build on it."""
