"""Sends a record to a topic or a queue."""

from quorumlog.common.text import first_few
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.handlers import topics
from quorumlog.console.handlers.messages import record_from
from quorumlog.console.handlers.operating import guard_of
from quorumlog.core.producer.headers import ExactHeaders
from quorumlog.core.producer.options import option_headers, with_options
from quorumlog.errors import Outcome, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import RecordMetadata
from quorumlog.tools.notation.records import InputRecord
from quorumlog.tools.operations.messages.sending import NAMES_MAX, Destination, other_queues
from quorumlog.tools.operations.queue_messages import open_queue


async def to_topic(account: Account, arguments: Arguments, name: str) -> Json:
    """Append one record, and return where it is."""
    return await _append(account, arguments, Destination(name))


async def to_queue(account: Account, arguments: Arguments, name: str) -> Json:
    """Append one record to a queue's topic, with a tag that the queue takes. A dry run says who else would get it."""
    guard = guard_of(arguments)
    queue = (await open_queue(account.client, guard, name, arguments.vhost(), anywhere=False)).value.remote.queue
    if guard.dry_run:
        return {"topic": queue.topic, "dry_run": True, "effects": await _other_readers(account, arguments, queue)}
    return await _append(account, arguments, Destination(queue.topic, None if queue.owns_topic else queue))


async def _other_readers(account: Account, arguments: Arguments, queue: pb.Queue) -> list[str]:
    queues = (await other_queues(account.client, guard_of(arguments), queue, arguments.text("tag", "") or None)).value
    found = await topics.consumers(account, Arguments({"csv": "consumers"}, "csv"), queue.topic)
    readers = {"Other queues": queues}
    for title, kind in ("Consumer groups", "group"), ("MQTT sessions with a matching filter", "MQTT session"):
        readers[title] = [one["name"] for one in found["consumers"]["items"] if one["kind"] == kind]
    effects = [f"{title} that get it too: {first_few(names, NAMES_MAX)}" for title, names in readers.items() if names]
    return effects + [f"Unknown: {one['what']}, because {one['reason']}." for one in found["unknown"]]


async def _append(account: Account, arguments: Arguments, to: Destination) -> Json:
    record = record_from(arguments)
    headers = with_options(record.headers, option_headers(None, None, arguments.text("tag", "") or None))
    record = record._replace(headers=to.tagged(record.key, headers), job_id=arguments.text("id", "") or None)
    await account.cluster.topic(to.topic, TIMEOUT)  # it may have more partitions by now
    try:
        sent = await _send(account, to.topic, record)
    except QuorumlogError as error:
        if error.code != "UNKNOWN_TOPIC" or error.outcome is not Outcome.NOT_APPENDED:
            raise
        sent = await _send(account, to.topic, record)  # the producer knew an earlier topic of this name
    return {"topic": to.topic, "partition": sent.partition, "offset": sent.offset}


async def _send(account: Account, name: str, record: InputRecord) -> RecordMetadata:
    producer = await account.producer()
    future = await producer.send(
        name,
        record.value,
        id=record.job_id,
        key=record.key,
        headers=ExactHeaders(record.headers),
        partition=record.partition,
        timestamp=record.timestamp,
        timeout=TIMEOUT,
    )
    return await future
