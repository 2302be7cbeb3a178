"""`python -m dev.bench.archive_queries`: the files that Polars opens to query one hour of an archive. Needs strace.

Each partition has a file for each hour, from half past to half past. The query asks for one recent hour.
It runs on the Iceberg table and on the bare files, with some history and with ten times as much.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

from quorumlog.archive.chain import Chain
from quorumlog.archive.location import open_store
from quorumlog.archive.names import table_folder
from quorumlog.tools.archiver.iceberg.pointer import read_pointer
from quorumlog.tools.archiver.iceberg.table import Table
from tests.tools.archiver.files import CHAIN, next_file

END = datetime(2026, 12, 20, 0, 30, tzinfo=UTC)
HOUR = END.replace(minute=0) - timedelta(hours=36)
QUERY = """
import sys
from datetime import datetime, timedelta
import polars as pl

start = datetime.fromisoformat(sys.argv[3])
hour = (pl.col("timestamp") >= start) & (pl.col("timestamp") < start + timedelta(hours=1))
print(getattr(pl, sys.argv[1])(sys.argv[2]).filter(hour).collect().height)
"""


def fill(store, days, partitions):
    """Write a record for each minute and partition, and build the table."""
    first_ms = round((END - timedelta(days=days)).timestamp() * 1000)
    for partition in range(partitions):
        chain = Chain(store, CHAIN, partition)
        previous = None
        for hour in range(24 * days):
            timestamps = [first_ms + 60_000 * (60 * hour + minute) for minute in range(60)]
            file = next_file(chain, previous, 60, timestamps=timestamps)
            path = Path(store.location, chain.path(file.footer.name_offset))
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.data)  # the store would sync each
            previous = file.footer
    table = Table(store, CHAIN.topic)
    now_ms = 0
    while not table.update(read_pointer(store, CHAIN.topic), partitions=None, now_ms=now_ms):
        now_ms += 3_600_000  # as in a table that has grown by the hour


def opened_by(scan, folder, path):
    """Run the query in a new process, and count the different files of the archive that it opens."""
    trace = folder.parent / "trace"
    command = ["strace", "-f", "--seccomp-bpf", "-e", "trace=openat", "-o", trace]
    command += [sys.executable, "-c", QUERY, scan, folder / path, HOUR.isoformat()]
    environment = os.environ | {"POLARS_ICEBERG_PLANNER": "pyiceberg"}
    records = int(subprocess.run(command, check=True, stdout=subprocess.PIPE, env=environment).stdout)
    names = set(re.findall(rf'"({re.escape(str(folder))}/[^"]+)"', trace.read_text()))
    files = [file for file in map(Path, names) if file.is_file()]
    metadata = [file for file in files if file.suffix != ".parquet"]
    return {
        "records": records,
        "data_files": len(files) - len(metadata),
        "metadata_files": len(metadata),
        "metadata_bytes": sum(file.stat().st_size for file in metadata),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--days", type=int, default=36)
    parser.add_argument("--partitions", type=int, default=2)
    options = parser.parse_args()
    for days in (options.days, 10 * options.days):
        with TemporaryDirectory() as temporary:
            folder = Path(temporary).resolve() / "lake"
            fill(open_store(folder), days, options.partitions)
            figures = {
                "table": opened_by("scan_iceberg", folder, table_folder(CHAIN.topic)),
                "bare_files": opened_by("scan_parquet", folder, f"{CHAIN.topic}/*/*/*.parquet"),
            }
            print(f"{days} days", json.dumps(figures, indent=2), flush=True)


if __name__ == "__main__":
    main()
