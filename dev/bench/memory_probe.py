"""A node that answers SIGUSR1 by writing where its memory is to `memory.json`, beside its data folder.

SIGUSR2 also collects garbage, and counts the items of all containers. It needs glibc.
"""

import asyncio
import ctypes
import gc
import json
import re
import signal
import sys
from collections import Counter
from pathlib import Path

from quorumlog.node.__main__ import main
from quorumlog.node.server import NodeServer
from quorumlog.node.storage.kv.rocks import RocksStorage
from tests.harness.census import module_variables, take_census

STORAGES = []
"""The databases that this process has opened. The first is the node's own."""


class MallocInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    ]


def native_bytes(server):
    """Sizes that cost nothing to read. They overlap: `malloc used` includes RocksDB and large Python objects."""
    libc = ctypes.CDLL(None)
    libc.mallinfo2.restype = MallocInfo
    malloc = libc.mallinfo2()
    status = dict(re.findall(r"(\w+):\s+(\d+) kB", Path("/proc/self/status").read_text()))
    families = STORAGES[0]._families
    return {
        "resident": int(status["VmRSS"]) * 1024,
        "of files": int(status["RssFile"]) * 1024,
        "malloc used": malloc.uordblks + malloc.hblkhd,  # in the heap, and in blocks with a mapping of their own
        "malloc free": malloc.fordblks,
        "memtables": sum(one.property_int_value("rocksdb.size-all-mem-tables") for one in families),
        "block cache": families[0].property_int_value("rocksdb.block-cache-usage"),
        "log tails": server._broker.multi.tails._size_bytes,
    }


def collect_garbage():
    """Free the objects that only reference cycles keep, and return their number by type."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    counts = Counter(getattr(one, "__qualname__", type(one).__qualname__) for one in gc.garbage)
    gc.garbage.clear()
    gc.collect()
    return counts


def report(server, *, with_census):
    """Write memory.json. It appears whole, so a reader only has to wait until it exists."""
    figures = {"bytes": native_bytes(server), "blocks": sys.getallocatedblocks()}
    if with_census:
        figures["garbage"] = collect_garbage()
        roots = {"server": server, "tasks": asyncio.all_tasks()} | module_variables("quorumlog", "grpc", "opentel")
        figures["items"] = take_census(roots).items
    partial = server.config.data.with_name("memory.partial")
    partial.write_text(json.dumps(figures))
    partial.rename(partial.with_suffix(".json"))


def install():
    """Patch the node, so that it notes its databases and answers both signals."""
    start = NodeServer.start
    open_storage = RocksStorage.__init__

    def open_and_note(storage, *arguments, **options):
        open_storage(storage, *arguments, **options)
        STORAGES.append(storage)

    async def start_and_listen(server):
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGUSR1, lambda: report(server, with_census=False))
        loop.add_signal_handler(signal.SIGUSR2, lambda: report(server, with_census=True))
        await start(server)

    RocksStorage.__init__ = open_and_note
    NodeServer.start = start_and_listen


if __name__ == "__main__":
    install()
    sys.exit(main())
