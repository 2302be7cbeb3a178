"""A time limit that is too long for gRPC or the operating system works like any other."""

import sys

import pytest

from quorumlog.errors import InvalidRequest
from tests.harness.cluster import Cluster
from tests.harness.programs import Program

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def lone_cluster():
    with Cluster(1, bare=True) as cluster:
        yield cluster


@pytest.mark.parametrize("timeout", ["300000w", "1e99"])
def test_commands_and_the_client_take_any_timeout(lone_cluster, timeout, tmp_path):
    program = Program(lone_cluster.bootstrap)
    topic = timeout  # a name of its own for each case
    program.run("topic", "create", topic, "-p", "1", "--timeout", timeout)
    program.run("backup", "create", tmp_path / "backup", "--timeout", timeout)
    with lone_cluster.connect() as client:
        assert client.topics.describe(topic, timeout=timeout).name == topic


@pytest.mark.parametrize("time_limit", ["30d", "1e99"])
def test_a_job_takes_any_time_limit(lone_cluster, time_limit):
    queue = f"jobs-{time_limit}"
    with lone_cluster.connect() as client, client.producer() as producer:
        client.queues.create(queue)
        producer.send(queue, b"input")
    done = Program(lone_cluster.bootstrap).run("work", queue, "-n", "1", "--time-limit", time_limit, "--", "cat")
    assert done.stdout == "input"


def test_the_largest_float_is_refused_as_a_messages_duration_but_may_limit_a_request(lone_cluster):
    longest = sys.float_info.max
    with lone_cluster.connect() as client, client.producer() as producer:
        client.queues.create("echo")
        for option in ("ttl", "delay"):
            with pytest.raises(InvalidRequest, match=option):
                producer.send("echo", b"", **{option: longest})
        with Program(lone_cluster.bootstrap).running("work", "echo", "--handler", "builtins:repr"):
            client.request("echo", b"", timeout=longest)
