"""`python -m dev.docs.top_picture`: draws docs/monitoring/top.svg from a real cluster that loses a node."""

import asyncio
import io
import itertools
import random
import re
import threading
from contextlib import aclosing, suppress

from rich.console import Console

from dev.docs.markdown import ROOT
from quorumlog import Closed
from quorumlog.cli.top.command import watch
from quorumlog.cli.top.screen import Frame
from quorumlog.testing import LocalCluster

TOPICS = {"clicks": (12, 60), "orders": (6, 10), "audit": (3, 1)}
"""Partitions, and records in each burst."""
GROUPS = {"analytics": "clicks", "billing": "orders", "archive": "audit"}
"""The topic that each consumer group reads."""
POLLS = 8


def produce(client, done):
    with client.producer() as producer:
        while not done.wait(0.05):
            for topic, (_, count) in TOPICS.items():
                for _ in range(count):
                    producer.send(topic, random.randbytes(100), key=random.randbytes(4))


def consume(client, done, group):
    with suppress(Closed), client.consumer(GROUPS[group], group=group, start="earliest") as consumer:
        for _ in itertools.takewhile(lambda _: not done.is_set(), consumer):
            pass


async def last_view(bootstrap):
    """What `quorumlog top` shows after POLLS polls."""
    async with aclosing(watch(bootstrap.split(","), 2.0)) as views:
        return [await anext(views) for _ in range(POLLS)][-1]


def picture(view):
    console = Console(width=114, record=True, file=io.StringIO(), force_terminal=True)
    console.print(Frame(view))
    # The manual loads no font from another site.
    text = re.sub(r"(?s)@font-face \{.*?\}", "", console.export_svg(title="quorumlog top", unique_id="t"))
    text = text.replace("Fira Code", "DejaVu Sans Mono, Menlo, Consolas")
    return "".join(f"{line.strip()}\n" for line in text.splitlines() if line.strip())


if __name__ == "__main__":
    with LocalCluster(nodes=3) as cluster, cluster.connect() as client:
        for topic, (partitions, _) in TOPICS.items():
            client.topics.create(topic, partitions=partitions, replicas=3)
        done = threading.Event()
        threads = [threading.Thread(target=consume, args=(client, done, group), daemon=True) for group in GROUPS]
        threads.append(threading.Thread(target=produce, args=(client, done), daemon=True))
        for thread in threads:
            thread.start()
        done.wait(10)
        cluster.kill(3)
        (ROOT / "docs/monitoring/top.svg").write_text(picture(asyncio.run(last_view(cluster.bootstrap))))
        done.set()
        for thread in threads:
            thread.join(5)
