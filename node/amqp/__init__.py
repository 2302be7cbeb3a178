"""The AMQP model, without IO: exchanges, bindings, queue arguments, routing and dead letters."""
