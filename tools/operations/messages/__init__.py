"""Where a message goes, and where it has been: sending, AMQP's routes, and deaths."""
