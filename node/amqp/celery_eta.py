"""Finds the Celery tasks that should wait for their time in a fair queue, and not in a worker.

A worker holds a task unacknowledged until its `eta`. The task would count as running meanwhile: it would put its key
behind all others, and use up the key's limit.
"""

from datetime import datetime
from typing import Final

from quorumlog.node.amqp.message import from_record
from quorumlog.proto import client_pb2 as pb

HELD_MS_MAX: Final = 1000
"""A task that is due this soon goes to the worker."""
_ETA_AS_TEXT: Final = b"\3etaS"
"""The header's name and type code. A task that is due at once has this header too, but without a value."""


def postponed_until_ms(record: pb.Record, policy: pb.QueuePolicy, now_ms: int) -> int | None:
    """When a task is due, in milliseconds since 1970; None if the record should be delivered now."""
    if not (record.headers and _ETA_AS_TEXT in record.headers[0].value):
        return None
    message = from_record(record, b"")
    if policy.HasField("ttl_ms") or policy.HasField("max_length") or policy.HasField("max_bytes"):
        return None  # the queue could drop it, which a worker would not
    due_ms = _time_ms(message.header("eta"))
    if due_ms is None or due_ms <= now_ms + HELD_MS_MAX or not isinstance(message.header("task"), str):
        return None
    if "expiration" in message.properties:  # Celery derives it from `expires`
        expires_ms = _time_ms(message.header("expires"))
        if expires_ms is None or expires_ms <= due_ms + HELD_MS_MAX:
            return None
    return due_ms


def _time_ms(header: object) -> int | None:
    """None unless it is a time with a zone. Only the worker knows which zone is meant otherwise."""
    try:
        time = datetime.fromisoformat(header) if isinstance(header, str) else None
    except ValueError:
        return None
    return None if time is None or time.tzinfo is None else int(time.timestamp() * 1000)
