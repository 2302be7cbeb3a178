"""Queues with a dead-letter exchange, through pika."""


def with_dead_letters(site, channel, arguments):
    """Declare a queue with these arguments, and another for its dead letters. Return both names, in that order."""
    dead = site.queue(channel)
    return site.queue(channel, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead, **arguments}), dead


def death(properties):
    """The reason, queue and count of the newest entry in a dead letter's header x-death."""
    first = properties.headers["x-death"][0]
    return first["reason"], first["queue"], first["count"]
