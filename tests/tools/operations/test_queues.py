"""The command line and the console do the same to a queue."""

import pytest

from quorumlog.cli.main import main
from tests.console.web import Http, console_address

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def http(cluster):
    return Http(console_address(cluster, 1))


@pytest.fixture
def queue_command(cluster, capfd):
    def run(*words, code=0):
        try:
            result = main(["queue", *words, "-b", cluster.bootstrap])
        except SystemExit as refusal:  # of the parser
            result = refusal.code
        printed = capfd.readouterr()
        assert result == code, printed
        return printed

    return run


def test_an_unset_variable_does_not_drop_dead_letters(client, queue_command, http, name):
    client.queues.create(name)
    queue_command("alter", name, "--dead-letters", "", code=2)
    http(f"PATCH /api/queues/{name}", {"dead_letters": ""}, 400)
    assert client.queues.describe(name).dead_letters == f"{name}.dead"


def test_a_ttl_of_zero_is_not_taken_for_no_limit(client, queue_command, http, name):
    queue_command("create", name, "--ttl", "0", code=2)
    http("POST /api/queues", {"name": name, "ttl": 0}, 400)
    assert name not in [queue.name for queue in client.queues.list()]
