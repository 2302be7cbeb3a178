"""This version opens the data of release 0.1 and offers its public surface. record.py made both recordings."""

import subprocess

import pytest

import quorumlog
from quorumlog.cli import program
from tests.compat import sample_data
from tests.compat.release import HERE
from tests.compat.surface import surface
from tests.integration.cluster import LocalCluster, eventually


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    cluster = LocalCluster(tmp_path_factory.mktemp("compat"), nodes=1)
    (node,) = cluster.nodes
    try:
        subprocess.run(["tar", "-xf", HERE / "data-0.1.tar.gz"], cwd=node.folder, check=True)
        cluster.start()
        cluster.until_ready()
        eventually("its new address is registered", lambda: node.status().nodes[0].address == node.client_address)
        yield node
    finally:
        cluster.clean_up()
    assert cluster.bugs() == []


def test_the_data_folder_opens_whole_and_stays_at_level_1(node):
    with quorumlog.connect(node.client_address) as client:
        assert [topic.name for topic in client.topics.list()] == ["flushed", "unflushed"]
        for topic in ("flushed", "unflushed"):
            sample_data.check(client, topic)
            with client.producer() as producer:
                assert producer.send(topic, b"next", partition=0).result().offset == len(sample_data.RECORDS)
    assert node.status().feature_level == 1
    assert '"oldest_version": 1,' in (node.data / "identity").read_text()
    assert not (node.data / "quarantine").exists()


def test_the_public_surface_is_still_offered(node):
    current, broken = surface(node.client_address), []
    for line in (HERE / "surface-0.1.txt").read_text().splitlines():
        owner, _, facts = line.partition(":")
        if owner not in current:
            broken.append(f"{owner} is gone")
            continue
        before, now = set(facts.split()), set(current[owner])
        broken += [f"{owner} has lost {fact}" for fact in sorted(before - now) if not fact.endswith("!")]
        broken += [f"{owner} now requires {fact[:-1]}" for fact in sorted(now - before) if fact.endswith("!")]
    assert not broken, "\n".join(broken)


def test_flags_can_be_abbreviated_as_before():
    parser = program._parser({})
    parsed = parser.parse_args(["produce", "t", "--key", ":", "--del", "5", "--p=1"])
    assert (parsed.key_delimiter, parsed.delivery_timeout, parsed.partition) == (":", 5, 1)
    assert parser.parse_args(["consume", "t", "--par", "1"]).partition == [1]


def test_names_that_the_recorded_list_lacks_are_still_offered():
    assert {"leave_all", "Callback", "EXIT_SECONDS"} <= set(vars(quorumlog.sync))
