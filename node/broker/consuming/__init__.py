"""Both ends of consuming a queue from any node, for AMQP, `Consume` and MQTT's shared subscriptions.

The client's node has a `Subscription` for each partition. For `Consume` and MQTT, a `Window` limits what they deliver.
Their requests go over the relay to the leader's `ConsumerServer`, which has a `ServedConsumer` for each.

All protocols can read the same queue, and must then obey the same rules, such as an exclusive consumer. AMQP has the
most of those, so two of its parts serve them all:

- `amqp.routing.Queue` describes every queue, since its arguments bind all consumers, and it also covers transient ones.
  A queue that AMQP has not declared appears in the default virtual host.
- `AmqpService`, which every node has, creates the `ConsumerServer`. That needs the service's transient queues, and the
  service's `AmqpServer` needs it in turn, to describe, purge and delete queues.
"""
