"""Queues with a dead-letter exchange, through pika."""


def with_dead_letters(site, channel, arguments):
    dead = site.queue(channel)
    return site.queue(channel, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead, **arguments}), dead


def death(properties):
    first = properties.headers["x-death"][0]
    return first["reason"], first["queue"], first["count"]
