"""No export replaces rows whose offsets are committed, or shows a file to more users."""

import pytest
from pyarrow import parquet

from quorumlog.cli.main import main
from tests.harness.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def client(monkeypatch):
    with Cluster(1, bare=True) as cluster, cluster.connect() as connected:
        monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", cluster.bootstrap)
        yield connected


@pytest.mark.parametrize("columns", [[], ["--columns"]])
def test_a_groups_file_stays_and_another_keeps_its_mode(client, tmp_path, columns):
    def send_and_export(value, name, *options):
        with client.producer() as producer:
            producer.send("t", f'{{"n": {value}}}')
        return main(["consume", "t", "--parquet", str(tmp_path / name), *options, *columns])

    def offsets(name):
        return parquet.read_table(tmp_path / name)["offset"].to_pylist()

    client.topics.create("t")
    assert send_and_export(0, "first", "-g", "g") == 0
    assert send_and_export(1, "first", "-g", "g") == 1
    assert send_and_export(2, "first") == 1
    assert send_and_export(3, "second", "-g", "g") == 0
    assert (offsets("first"), offsets("second")) == ([0], [1, 2, 3])

    assert send_and_export(4, "all") == 0
    (tmp_path / "all").chmod(0o600)
    assert send_and_export(5, "all") == 0
    assert (len(offsets("all")), (tmp_path / "all").stat().st_mode & 0o777) == (6, 0o600)
    assert sorted(one.name for one in tmp_path.iterdir() if "quorumlog-" in one.name) == []
