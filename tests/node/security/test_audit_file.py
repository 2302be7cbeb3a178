"""The file `audit_log` of a real node, when it grows large or fills its disk.

The tests create a topic whenever they need an event in the file.
"""

import os
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.collector import Scrape
from tests.harness.ports import free_ports
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def audit_codes(node):
    """The codes of the node's findings about its audit log."""
    return {one.code for one in node.status().findings if "AUDIT" in one.code}


def open_files(node):
    for link in Path(f"/proc/{node.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            yield str(link.readlink())


def test_a_large_file_is_reported_until_it_is_rotated(make_cluster, tmp_path):
    audit = tmp_path / "audit.log"
    http = f"127.0.0.1:{free_ports(1)[0]}"
    cluster = make_cluster(1, settings={"audit_log": str(audit), "http_address": http}).up()
    node = cluster.node(1)
    assert audit_codes(node) == set()

    os.truncate(audit, 2 << 30)  # to 2 GiB, which take no space
    assert audit_codes(node) == {"LARGE_AUDIT_LOG"}
    assert Scrape(http).sum("quorumlog_audit_size_bytes") >= 2 << 30

    audit.unlink()
    assert audit_codes(node) == set()
    until(lambda: not any("audit.log" in path for path in open_files(node)), "its space is freed without an event")
    cluster.create_topic("later", partitions=1, replicas=1)
    assert "later" in audit.read_text()
    assert Scrape(http).sum("quorumlog_audit_size_bytes") == audit.stat().st_size


@pytest.mark.parametrize("small_disk", [1 << 20], indirect=True)
def test_a_file_that_has_filled_its_disk_is_reported_and_can_be_deleted(small_disk, make_cluster):
    audit = small_disk / "audit.log"
    audit.write_bytes(bytes(1 << 20))
    audit.chmod(0o600)
    http = f"127.0.0.1:{free_ports(1)[0]}"
    cluster = make_cluster(1, settings={"audit_log": str(audit), "http_address": http}).up()
    node = cluster.node(1)
    cluster.create_topic("full", partitions=1, replicas=1)
    codes_while_full = audit_codes(node)
    gauge_while_full = Scrape(http).sum("quorumlog_audit_failing")

    audit.unlink()
    cluster.create_topic("later", partitions=1, replicas=1)
    assert "later" in audit.read_text()
    assert (codes_while_full, gauge_while_full) == ({"AUDIT_LOG_FAILING"}, 1)
    assert (audit_codes(node), Scrape(http).sum("quorumlog_audit_failing")) == (set(), 0)


def test_a_file_whose_folder_is_gone_is_reported_until_that_is_back(make_cluster, tmp_path):
    audit = tmp_path / "logs/audit.log"
    audit.parent.mkdir()
    cluster = make_cluster(1, settings={"audit_log": str(audit)}).up()
    audit.parent.rename(tmp_path / "moved")
    for topic in "first", "second":
        cluster.create_topic(topic, partitions=1, replicas=1)
        assert audit_codes(cluster.node(1)) == {"AUDIT_LOG_FAILING"}

    audit.parent.mkdir()
    cluster.create_topic("later", partitions=1, replicas=1)
    assert "later" in audit.read_text()
    assert audit_codes(cluster.node(1)) == set()
