"""A relay's cluster transactions. Each holds rows, and a receipt in the topic `NAME.outbox` that lists them."""

import json
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import dropwhile

from quorumlog.aio.client import Client
from quorumlog.aio.sql.rows import Row
from quorumlog.core.producer.batch import headers_size_bytes
from quorumlog.errors import (
    DeliveryFailed,
    InvalidRequest,
    NotAuthorized,
    QuorumlogError,
    RecordTooLarge,
    UnknownTopic,
)
from quorumlog.futures import SendFuture

TIMEOUT_SECONDS = 30.0
_CLOSE_SECONDS = 1.0


@dataclass
class Delivery:
    """What became of a batch, by row number."""

    sent: list[int] = field(default_factory=list)
    unsent: dict[int, QuorumlogError | None] = field(default_factory=dict)
    """None for a row behind a refused one with its key."""
    closed_topics: set[str] = field(default_factory=set)
    """Topics that would refuse any further row too."""


class Publisher:
    """Creating one fences the previous one of that name."""

    def __init__(self, client: Client, name: str, database_id: str) -> None:
        self._client = client
        self._topic = f"{name}.outbox"
        self._key = database_id.encode()
        self._producer = client.producer(
            transactional_id=self._topic, transaction_timeout=TIMEOUT_SECONDS, delivery_timeout=TIMEOUT_SECONDS
        )

    async def recover(self, batch_id: str | None) -> list[int]:
        """Return the rows of the previous relay's unfinished batch that it has sent. It can send no more after this."""
        try:
            await self._client.topics.describe(self._topic)  # so that an existing one needs no create permission
        except UnknownTopic:
            configs = {"cleanup.policy": "compact"}
            await self._client.topics.create(self._topic, partitions=1, configs=configs, if_not_exists=True)
        end, count = await self._write_barrier() + 1, 16
        while batch_id is not None:
            start = max(0, end - count)
            async with self._client.consumer(partitions={self._topic: {0: start}}, stop=end, reset="earliest") as tail:
                receipts = [record.value async for record in tail if record.key == self._key and record.value]
            for receipt in map(json.loads, receipts):
                if receipt["batch"] == batch_id:
                    return list(receipt["sent"])
            if receipts or start == 0:
                break
            count *= 16
        return []

    async def publish(self, batch_id: str, rows: list[Row]) -> Delivery:
        """Commit all rows that the cluster accepts. After an exception, only `recover` knows the outcome."""
        delivery = Delivery()
        while True:
            futures: dict[int, SendFuture] = {}
            try:
                async with self._producer.transaction(timeout=TIMEOUT_SECONDS):
                    await self._send(rows, delivery, futures)
                    if futures:
                        await self._write(self._key, json.dumps({"batch": batch_id, "sent": list(futures)}))
            except QuorumlogError as error:
                tried = [row for row in rows if row.number not in delivery.unsent]
                if not self._is_refusal(error) or not (found := await self._blame(error, tried, futures, delivery)):
                    raise
                delivery.unsent.update(found)
            else:
                delivery.sent = list(futures)
                return delivery

    async def close(self) -> None:
        """Abort an open transaction if the cluster answers soon. Otherwise the next relay does."""
        with suppress(QuorumlogError):
            await self._producer.close(timeout=_CLOSE_SECONDS)

    async def _write(self, key: bytes, value: str) -> SendFuture:
        return await self._producer.send(self._topic, value, key=key, partition=0, timeout=TIMEOUT_SECONDS)

    async def _write_barrier(self) -> int:
        """Return an offset that is after all earlier receipts. A deposed leader might report too low an end offset."""
        offset = -1
        while offset < 0:  # see `RecordMetadata`
            async with self._producer.transaction(timeout=TIMEOUT_SECONDS):
                future = await self._write(b"barrier", "")
            offset = (await future).offset
        return offset

    async def _send(self, rows: list[Row], delivery: Delivery, futures: dict[int, SendFuture]) -> None:
        """Buffer the rows, except those that are refused or behind a refused one."""
        producer, unsent, held_keys = self._producer, delivery.unsent, set[int]()
        closed: dict[str, QuorumlogError] = {}
        for row in rows:
            number, _, topic, key_hash, _, key, value = row
            if key_hash in held_keys:
                unsent[number] = None
            elif topic in closed:
                unsent[number] = closed[topic]
            elif number not in unsent:
                try:
                    headers = row.record_headers()
                    futures[number] = await producer.send(
                        topic, value, key=key, headers=headers, timeout=TIMEOUT_SECONDS
                    )
                    continue
                except (UnknownTopic, NotAuthorized, RecordTooLarge, InvalidRequest) as error:
                    if producer._core is not None and producer._core.failure is not None:
                        raise  # an earlier row has failed the transaction
                    unsent[number] = error
                    if isinstance(error, UnknownTopic | NotAuthorized):
                        closed[topic] = error
                        delivery.closed_topics.add(topic)
            if key_hash is not None:
                held_keys.add(key_hash)

    def _is_refusal(self, error: QuorumlogError) -> bool:
        """Whether the transaction is certainly aborted, and would fail again with the same rows."""
        assert self._producer._transactions is not None
        return self._producer._transactions.failure is None and not _cause(error).may_pass

    async def _blame(
        self, error: QuorumlogError, rows: list[Row], futures: dict[int, SendFuture], delivery: Delivery
    ) -> dict[int, QuorumlogError]:
        """Return the rows that have aborted a transaction, and those that would abort the next for the same reason."""
        if not isinstance(error, DeliveryFailed) or error.code not in ("QUEUE_FULL", "RECORD_TOO_LARGE"):
            return await self._probe_topics(rows, delivery)
        first = error.batches[0]
        rows = [row for row in rows if row.topic == first.topic and row.number in futures]
        failed = {
            row.number: failure.batches[0]
            for row in rows
            if isinstance(failure := futures[row.number].exception(0), DeliveryFailed)
        }
        if error.code == "QUEUE_FULL":
            if len((await self._client._cluster.topic(first.topic, TIMEOUT_SECONDS)).leaders) == 1:
                delivery.closed_topics.add(first.topic)
            # Earlier rows have failed only with the transaction, and may fit.
            rest = dropwhile(lambda number: failed[number] is not first, failed)
            return {number: first.error for number in rest if failed[number].partition == first.partition}
        sizes = [_size(row) for row in rows if failed.get(row.number) is first]
        return {row.number: first.error for row in rows if sizes and _size(row) >= sizes[0]}

    async def _probe_topics(self, rows: list[Row], delivery: Delivery) -> dict[int, QuorumlogError]:
        """Try one row of each topic and abort, because an error of the coordinator fails all topics alike."""
        await self._write_barrier()  # raises if the receipt was refused
        groups: dict[tuple[str, bool], list[Row]] = {}
        for row in rows:
            groups.setdefault((row.topic, row.key is None), []).append(row)  # compacted topics need keys
        refused: dict[int, QuorumlogError] = {}
        for (topic, _), group in groups.items():
            row = min(group, key=lambda one: len(one.value or b""))
            try:
                async with self._producer.transaction(timeout=TIMEOUT_SECONDS) as transaction:
                    await (await self._producer.send(topic, row.value, key=row.key, timeout=TIMEOUT_SECONDS))
                    await transaction.abort()
            except QuorumlogError as error:
                if not self._is_refusal(error):
                    raise
                refused.update((one.number, _cause(error)) for one in group)
                if error.code in ("UNKNOWN_TOPIC", "NOT_AUTHORIZED", "LIMIT_EXCEEDED"):
                    delivery.closed_topics.add(topic)
        return refused


def _cause(error: QuorumlogError) -> QuorumlogError:
    return _cause(error.batches[0].error) if isinstance(error, DeliveryFailed) else error


def _size(row: Row) -> int:
    return len(row.value or b"") + len(row.key or b"") + headers_size_bytes(row.record_headers())
