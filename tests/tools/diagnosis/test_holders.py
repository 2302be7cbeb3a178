"""A reader that holds records is named by every tool, with the command that releases them."""

import json
import shlex
from contextlib import suppress
from urllib.request import urlopen

import pytest

from quorumlog.cli.main import main
from tests.harness.waiting import WAIT, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_a_holder_is_shown_and_its_command_frees_the_records(make_cluster, capfd):
    def output(*command):
        capfd.readouterr()
        main([*command, "--output", "json", "-b", cluster.bootstrap])
        return json.loads(capfd.readouterr().out)

    def console_page():
        url = f"http://{cluster.node(1).address('console_address')}/topics/jobs/consumers"
        with suppress(OSError), urlopen(url, timeout=WAIT) as response:  # it starts after the node
            return response.read().decode()

    cluster = make_cluster(nodes=1, bare=False, settings={"retention_check_seconds": 0.2}).up()
    with cluster.connect() as client:
        client.queues.create("jobs")
        output("group", "reset", "audit", "-t", "jobs", "--to", "start")
        with client.producer() as producer:
            producer.send("jobs", b"job")
        with client.worker("jobs") as worker:
            worker.get(timeout=WAIT).ack()
        (holder,) = until(lambda: output("topic", "describe", "jobs")["holders"], "the topic is held")
        assert (holder["kind"], holder["name"], holder["records"]) == ("group", "audit", 1)
        command = holder["release_command"]
        assert command in until(console_page, "the console")
        assert [command in one["fix"] for one in output("doctor")["findings"] if one["code"] == "UNREAD_HELD"] == [True]
        output(*shlex.split(command)[1:])
        until(lambda: client.offsets("jobs", at="earliest") == {0: 1}, "the job is deleted")
