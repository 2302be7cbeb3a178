"""An archiver warns when its lag does not shrink, and not because the lag is large or old."""

import asyncio
import random

import pytest

from quorumlog.aio.cluster import Cluster
from quorumlog.archive.disk import DiskStore
from quorumlog.common.findings.archives import GROUP_PREFIX
from quorumlog.tools.archiver import pace
from quorumlog.tools.archiver.backlog import FileLimits
from quorumlog.tools.archiver.copier import Totals
from quorumlog.tools.archiver.run import ArchiveRun, Options
from quorumlog.tools.archiver.source import Source
from tests.harness.programs import InProcessProgram

pytestmark = pytest.mark.processes

HOUR_MS = 3_600_000
RECORD_BYTES = 100_000
"""Too large for a fetch to merge, so that a file ends after a known number of records."""


@pytest.mark.parametrize(
    ("lags", "verdicts"),
    [
        pytest.param([900, 800, 700, 600, 500], ".....", id="an old topic"),
        pytest.param([0, 0, 0, 0, 0], ".....", id="a slow topic"),
        pytest.param([10, 90, 50, 0, 20, 30], "......", id="short bursts"),
        pytest.param([10, 20, 30, 40, 50], "...!!", id="overload"),
        pytest.param([10, 30, 20, 40, 30, 50], "...!!!", id="uneven overload"),
        pytest.param([900, 800, 810, 820, 830, 810, 790], "....!!.", id="overload during a catch-up"),
    ],
)
def test_it_is_behind_while_files_do_not_lower_the_lag(lags, verdicts):
    """`lags` has the lag after each file, and `verdicts` a character for each: "!" if behind, otherwise "."."""
    partition = pace.Pace()
    found = ""
    for number, lag in enumerate(lags):
        # At this interval, it takes three more files to exceed BEHIND_SECONDS.
        partition.note_file(lag, now=number * 0.4 * pace.BEHIND_SECONDS)
        found += "!" if partition.is_behind else "."
    assert found == verdicts


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_doctor_warns_only_while_records_arrive_faster_than_they_are_stored(make_cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(pace, "BEHIND_SECONDS", 0)
    cluster = make_cluster(nodes=1).up()
    notes = []

    def send(count):
        for _ in range(count):
            producer.send("logs", bytes(RECORD_BYTES)).result()

    def findings():
        found = InProcessProgram(cluster.bootstrap).json("doctor")["findings"]
        return [one["code"] for one in found if one["subject"].startswith("group")]

    async def archive(source):
        limits = FileLimits(size_bytes=5 * RECORD_BYTES, age_ms=HOUR_MS)
        options = Options(["logs"], f"{GROUP_PREFIX}lake", limits, local_ms=0)
        totals = Totals()
        run = ArchiveRun(source, DiskStore(tmp_path / "lake"), options, totals, notes.append)

        async def rounds(*arrivals):
            """For each count, send that many records and let the archiver write one file at most. Return findings."""
            for count in arrivals:
                await asyncio.to_thread(send, count)
                await run._round(is_finishing=False)
            return await asyncio.to_thread(findings)

        assert await rounds(40, 1, 1) == []  # it catches up with an old topic
        assert await rounds(20, 20) == ["ARCHIVE_BEHIND"]
        assert sum("falls behind" in note for note in notes) == 1
        assert await rounds(*[0] * 20) == []  # nothing arrives, so it catches up
        assert await rounds(*[1] * 12) == []  # records wait for their file
        assert totals.lag < 5  # less than one file

    async def main():
        connection = Cluster([cluster.bootstrap], "archiver", random.Random(0))
        try:
            await connection.connect(30)
            await archive(Source(connection, 30))
        finally:
            await connection.close()

    with cluster.connect() as client, client.producer(compression=None) as producer:
        client.topics.create("logs", partitions=1)
        asyncio.run(main())
