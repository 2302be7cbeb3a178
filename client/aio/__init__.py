"""The asyncio client. `quorumlog` itself has the same methods without `await`.

async with quorumlog.aio.connect("localhost:7070") as client:
    await client.topics.create("orders", partitions=6, replicas=3, if_not_exists=True)
    async with client.producer() as producer:
        future = await producer.send("orders", b"payload", key=b"k1", headers={"trace": b"1"})
        metadata = await future
        await producer.flush()
    async with client.consumer("orders", group="billing") as consumer:
        async for record in consumer:
            handle(record.value)
"""

from quorumlog.aio.client import Client, Connecting, connect
from quorumlog.aio.consumer import Consumer
from quorumlog.aio.producer import Producer
from quorumlog.aio.schedules import Schedules
from quorumlog.aio.table import Table
from quorumlog.aio.timers import Checker, HalfMessage
from quorumlog.aio.transaction import Transaction
from quorumlog.aio.transactions import Transactions
from quorumlog.aio.worker import Worker

__all__ = [
    "Checker",
    "Client",
    "Connecting",
    "Consumer",
    "HalfMessage",
    "Producer",
    "Schedules",
    "Table",
    "Transaction",
    "Transactions",
    "Worker",
    "connect",
]
