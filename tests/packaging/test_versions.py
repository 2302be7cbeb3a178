"""Short paths through our dependencies, which `make test-oldest` and `make test-newest` run at other versions."""

import importlib
import pkgutil

import pytest

import quorumlog

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.quorumlog(nodes=1)
def test_the_client_works_with_a_real_node(quorumlog_client):
    client = quorumlog_client
    client.queues.create("jobs")
    with client.producer(value_codec=quorumlog.JSON, compression="gzip") as producer:
        producer.send("jobs", value := ["x"] * 1000)
    with client.consumer("jobs", group="readers", stop="latest", value_codec=quorumlog.JSON) as consumer:
        assert [record.value for record in consumer] == [value]
    with client.worker("jobs", value_codec=quorumlog.JSON) as worker:
        job = next(iter(worker))
        assert job.value == value
        job.ack()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of libraries about each other
def test_every_module_finds_the_names_that_it_imports():
    def load(package):
        for found in pkgutil.iter_modules(getattr(package, "__path__", ()), f"{package.__name__}."):
            if not found.name.endswith(("__main__", ".django", ".greenlets", ".sim")):
                yield found.name
                yield from load(importlib.import_module(found.name))

    assert {"quorumlog.tools.mirror.kafka_wire", "quorumlog.s3.objects"} <= set(load(quorumlog))
