"""A row of the table, and the plain uses that rows are compared with."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Any

from dev.bench.features.messages import large_messages, messages
from dev.bench.features.meter import Cost
from dev.bench.features.site import Plain, Site

GROWTH = 10
"""The larger size of a row is this many times the smaller."""


@dataclass(frozen=True, slots=True)
class Row:
    """One use of one feature through one interface."""

    name: str
    """A section, a dot, and the rest."""
    base: str
    """Which of `BASES` does the same most cheaply."""
    size: int
    """The smaller one."""
    function: Callable[[Site, int], None]
    """Takes a size, prepares, and does the work inside `site.meter`."""
    cluster: type[Plain] = Plain

    def measure(self, site: Site, size: int) -> Cost:
        site.meter.cost = None
        with site.stack:
            self.function(site, size)
        assert site.meter.cost is not None, f"{self.name} has measured nothing"
        return site.meter.cost

    def median(self, site: Site, size: int, rounds: int) -> Cost:
        return sorted((self.measure(site, size) for _ in range(rounds)), key=attrgetter("cpu"))[rounds // 2]


def row(name: str, base: str, size: int, function: Callable[..., None], **arguments: Any) -> Row:
    """Return a row whose function also gets these arguments."""
    return Row(name, base, size, partial(function, **arguments))


def send(site: Site, size: int, *, made: Callable = messages, partitions: int = 6, **options: Any) -> None:
    topic = site.topic(partitions)
    sent = made(size)
    with site.meter(size):
        site.send(topic, sent, **options)
    if "each" not in options:  # a delayed record has no offset yet
        site.check_stored(size, topic)


def consume(site: Site, size: int, *, made: Callable = messages, partitions: int = 6, **options: Any) -> None:
    topic = site.send(site.topic(partitions), made(size), compression=options.pop("compression", None))
    with site.meter(size):
        site.read(topic, size, **options)


def job(site: Site, size: int, *, made: Callable = messages, each: Callable = dict, **settings: Any) -> None:
    queue = site.send(site.queue(**settings), made(size), each)
    with site.meter(size):
        site.ack(queue, size)
    site.check_acked(queue, size)


def wait(site: Site, size: int) -> None:
    topic = site.filled_topic(100)
    with site.client.producer() as producer, site.meter(size):
        for key, value, headers, _ in messages(size):
            producer.send(topic, value, key=key, headers=headers).result()


BASES = {
    one.name: one
    for one in (
        Row("send", "send", 40_000, send),
        Row("consume", "consume", 40_000, consume),
        Row("job", "job", 10_000, job),
        Row("wait", "wait", 150, wait),
        row("send 100kB", "send 100kB", 500, send, made=large_messages),
        row("consume 100kB", "consume 100kB", 500, consume, made=large_messages),
    )
}
