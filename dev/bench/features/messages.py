"""Messages as programs send them: JSON of mixed sizes, random keys, and headers that differ."""

import gc
import json
import random
import string
import uuid
from functools import cache
from itertools import cycle, islice
from operator import attrgetter
from typing import Any, NamedTuple

DISTINCT = 60_000
"""A row that needs more messages sends these again."""
TENANTS = [f"tenant-{number}" for number in range(50)]


class Message(NamedTuple):
    key: str
    value: bytes
    headers: dict[str, str]
    order: dict[str, Any]
    """The value before it was encoded."""


@cache
def _all() -> list[Message]:
    rng = random.Random(0)
    vocabulary = ["".join(rng.choices(string.ascii_lowercase, k=rng.randint(2, 9))) for _ in range(2000)]
    made = []
    for _ in range(DISTINCT):
        key = str(uuid.UUID(bytes=rng.randbytes(16), version=4))
        order = {
            "id": key,
            "customer": {"id": rng.randrange(1_000_000), "name": rng.choice(vocabulary)},
            "cents": rng.randrange(100_000),
            "lines": [{"sku": rng.choice(vocabulary), "count": rng.randint(1, 9)} for _ in range(rng.randint(1, 3))],
            "comment": " ".join(rng.choices(vocabulary, k=min(600, int(rng.lognormvariate(2.7, 1.1))))),
        }
        headers = {
            "content-type": "application/json",
            "request": rng.randbytes(16).hex(),
            "tenant": rng.choice(TENANTS),
            "sequence": str(rng.randrange(2000)),
        }
        made.append(Message(key, json.dumps(order).encode(), headers, order))
    gc.freeze()  # otherwise the rows would pay for collections that walk through all of these
    return made


def messages(count: int) -> list[Message]:
    """Return the same messages at every call. Their values have 150 B to 4 kB, and 350 B on average."""
    return list(islice(cycle(_all()), count))


def tenant_messages(count: int) -> list[Message]:
    """Return messages whose key is their tenant, in one burst for each."""
    keyed = (message._replace(key=message.headers["tenant"]) for message in messages(count))
    return sorted(keyed, key=attrgetter("key"))


def large_messages(count: int) -> list[Message]:
    """Return messages whose values are 100 kB that do not compress."""
    rng = random.Random(0)
    return [message._replace(value=rng.randbytes(100_000)) for message in messages(count)]
