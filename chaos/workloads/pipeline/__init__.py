"""An application whose processes are killed: a topic, `consumer.run`, a queue, `worker.run`, and another topic."""
