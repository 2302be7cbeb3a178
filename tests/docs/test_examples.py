"""Runs the marked code blocks of every page against one real cluster."""

import tomllib

import pytest

import quorumlog
from dev.docs.markdown import ROOT, files
from quorumlog.proto.names import SCHEMAS_DELETABLE, SCHEMAS_TOPIC
from tests.docs.examples import examples_in, run_page

pytestmark = [pytest.mark.slow, pytest.mark.processes]

# The first node's port in `quorumlog dev`, by the setting that holds the address.
DEV_PORTS = {"client_address": 7070, "kafka_address": 9092, "amqp_address": 5672, "console_address": 7370}
DEV_PORTS |= {"management_address": 15672, "mqtt_address": 1883, "schema_registry_address": 8081}
# The tutorial kills a node, so tests/packaging runs it on a cluster of its own.
PAGES = [name for name in files("*.md", ":!docs/start/tutorial.md") if examples_in((ROOT / name).read_text())]
# CI runs the first page of each interface, and `make test-long` runs all.
PAGES_IN_CI = {
    "docs/applications/fastapi.md",
    "docs/clients/command-line.md",
    "docs/clients/console.md",
    "docs/clients/grpc.md",
    "docs/clients/mqtt.md",
    "docs/kafka/kafka.md",
    "docs/messaging/queues.md",
    "docs/python/python-client.md",
    "docs/rabbitmq/amqp.md",
    "docs/start/concepts.md",
}


def marks_of(page):
    if page == "README.md":
        return pytest.mark.main_path
    return () if page in PAGES_IN_CI else pytest.mark.sweep(quick=0)


@pytest.fixture(scope="module")
def addresses(cluster):
    """A running cluster's addresses, by the port that stands for each in the manual."""
    return {
        DEV_PORTS[name] + node.node_id - 1: address
        for node in cluster.processes
        for name, address in tomllib.loads(node.config.read_text()).items()
        if name in DEV_PORTS
    }


@pytest.mark.parametrize("name", [pytest.param(name, marks=marks_of(name)) for name in PAGES])
def test_the_examples_of_a_page_work(name, addresses, tmp_path):
    with quorumlog.connect(addresses[7070]) as client:
        for topic in client.topics.list():
            if topic.name == SCHEMAS_TOPIC:
                client.topics.alter(topic.name, set={SCHEMAS_DELETABLE: "true"})
            client.topics.delete(topic.name, if_exists=True)
    run_page(ROOT / name, addresses, tmp_path)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("```python test\n1 / 0\n```", "an example failed"),
        ("```sh test\nfalse | cat\ntrue\n```", "an example failed"),
        ("```sh test\nquorumlog topic describe missing\n```", "an example failed"),
        ("```python test\nprint(1)\n```\n```text output\n2\n```", "page.md:1 printed"),
    ],
)
def test_a_broken_example_is_noticed(text, message, addresses, tmp_path):
    (page := tmp_path / "page.md").write_text(text)
    with pytest.raises(AssertionError, match=message):
        run_page(page, addresses, tmp_path)
