"""No interface guesses the unit of a period after which something is deleted."""

import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest

from quorumlog import sql
from quorumlog.cli.main import main
from quorumlog.errors import InvalidRequest
from quorumlog.node.config.settings import ConfigError
from quorumlog.node.config.sources import load_config
from tests.harness.cluster import Cluster

pytestmark = pytest.mark.processes

UNCLEAR = ["30", "12m"]


@pytest.mark.parametrize("period", UNCLEAR)
@pytest.mark.parametrize(
    "command",
    [
        "archive run lake logs --keep {}",
        "archive run lake logs --local {}",
        "mqtt end --offline-for {}",
        "outbox relay shop --connect database:connect --keep-sent {}",
        "produce jobs --ttl {}",
        "queue create jobs --ttl {}",
        "queue alter jobs --ttl {}",
        "topic delete-records logs --before @-{}",
    ],
)
def test_a_command_refuses_an_unclear_period_before_it_connects(command, period, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(command.format(period).split())
    assert ("30d" if period == "30" else "12min") in capsys.readouterr().err


def test_a_node_refuses_m_in_a_period(tmp_path):
    path = tmp_path / "node.toml"
    required = 'node_id = 1\ndata = "data"\nclient_address = "127.0.0.1:1"\npeer_address = "127.0.0.1:2"\n'
    path.write_text(required + 'mqtt_session_expiry_seconds = "6m"')
    with pytest.raises(ConfigError, match="6min"):
        load_config(path, {})
    path.write_text(required + 'mqtt_session_expiry_seconds = "360"\nconnection_idle_seconds = "6m"')
    config = load_config(path, {})
    assert config.mqtt_session_expiry_seconds == config.connection_idle_seconds == 360


@pytest.mark.parametrize("age", [1, 0.5, "1", "6m", True])
def test_prune_refuses_an_unclear_age(age):
    with closing(sqlite3.connect(":memory:")) as db, pytest.raises(InvalidRequest, match="older_than"):
        sql.prune(db, older_than=age)


@pytest.mark.slow
def test_calls_refuse_an_unclear_period_and_answers_repeat_a_clear_one(capsys):
    with Cluster(1, bare=True) as cluster, cluster.connect() as client, client.producer() as producer:
        client.queues.create("jobs", ttl=timedelta(days=7))
        for period in (30, *UNCLEAR):
            with pytest.raises(InvalidRequest, match="ttl"):
                client.queues.alter("jobs", ttl=period)
            with pytest.raises(InvalidRequest, match="ttl"):
                producer.send("jobs", b"", ttl=period)
            with pytest.raises(InvalidRequest, match="offline_for"):
                client.mqtt.end_sessions(offline_for=period)
        with pytest.raises(InvalidRequest, match="12min"):
            client.topics.create("logs", configs={"retention.ms": "12m"})
        assert client.queues.describe("jobs").ttl == 7 * 86400
        for command, words in {
            "topic create logs -c retention.ms=30": "30 milliseconds",
            "queue alter jobs --ttl 2w": "14 days",
            'amqp set-policy short nothing {"message-ttl":7,"max-age":"6m"}': "7 milliseconds; max-age is 6 minutes",
        }.items():
            assert main([*command.split(), "-b", cluster.bootstrap]) == 0
            assert words in capsys.readouterr().out
