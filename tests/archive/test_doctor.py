"""What `doctor` says of a real archiver. tests/simulation/test_archive_warnings.py covers the passing of time."""

import json

import pytest

import quorumlog
from quorumlog.cli.main import main

pytestmark = pytest.mark.slow


def test_lag_is_no_finding_but_a_stopped_partition_is(make_cluster, tmp_path, capfd):
    bootstrap = make_cluster(nodes=1).up().bootstrap

    def archive(verb, *options):
        return main(["archive", verb, str(tmp_path / "lake"), "logs", *options, "-b", bootstrap])

    def findings_of_groups():
        capfd.readouterr()
        main(["doctor", "--output", "json", "-b", bootstrap])
        findings = json.loads(capfd.readouterr().out)["findings"]
        return [one["code"] for one in findings if one["subject"].startswith("group")]

    with quorumlog.connect(bootstrap) as client, client.producer() as producer:
        client.topics.create("logs", partitions=1)
        producer.send("logs", b"archived").result()
        assert archive("run", "--until-idle") == 0
        producer.send("logs", b"waits for the next run").result()
        assert findings_of_groups() == []

        client.topics.delete_records("logs", before={0: 2})
        assert archive("run", "--until-idle") == 1
        assert findings_of_groups() == ["ARCHIVE_STALLED"]

        assert archive("accept-gap") == 0
        assert archive("run", "--until-idle") == 0
        assert findings_of_groups() == []
