"""One worker of the demo's queue: `python -m quorumlog.cli.demo.worker`."""

import argparse
import asyncio
from pathlib import Path

from quorumlog import aio
from quorumlog.cli.demo.files import Consumed, consumed_path
from quorumlog.cli.demo.samples import decode
from quorumlog.cli.demo.signals import report, stop_event

POLL_SECONDS = 0.25
PREFETCH = 20


async def run(bootstrap: str, queue: str, folder: Path, number: int) -> None:
    """Note and acknowledge each job, until told to stop."""
    stopping, done = stop_event(), 0
    with consumed_path(folder, number).open("a", buffering=1) as out:
        async with aio.connect(bootstrap) as client, client.worker(queue, prefetch=PREFETCH) as worker:
            while not stopping.is_set():
                if (job := await worker.get(timeout=POLL_SECONDS)) is not None:
                    out.write(Consumed(job.partition, job.offset, decode(job.key or b"", job.value)[0]).line())
                    job.ack()
                    done += 1
                    report(kind="worker", done=done)


def main() -> None:
    """Parse the command line and run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bootstrap", required=True)
    parser.add_argument("--queue", required=True)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--number", type=int, required=True)
    asyncio.run(run(**vars(parser.parse_args())))


if __name__ == "__main__":
    main()
