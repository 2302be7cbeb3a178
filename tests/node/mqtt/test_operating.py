"""What an operator sees of MQTT on a real node, and its limit on connections."""

import json
import socket
from contextlib import ExitStack
from urllib.request import urlopen

import pytest

import quorumlog
from tests.harness.cluster import Cluster
from tests.harness.forking import run_cli
from tests.harness.ports import free_ports
from tests.harness.waiting import WAIT, until
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]
CONNECTIONS = 16


@pytest.fixture(scope="module")
def cluster():
    settings = {"connections_max": CONNECTIONS, "http_address": f"127.0.0.1:{free_ports(1)[0]}"}
    with Cluster(1, settings=settings) as started:
        yield started


def get(cluster, listener, path):
    """The text of a page from one of the node's HTTP listeners, as soon as that takes connections."""

    def attempt():
        try:
            with urlopen(f"http://{cluster.node(1).address(f'{listener}_address')}{path}", timeout=WAIT) as page:
                return page.read().decode()
        except ConnectionError:
            return None

    return until(attempt, path)


def test_metrics_the_console_and_doctor_know_a_device(cluster):
    with quorumlog.connect(cluster.bootstrap) as client, Device("<boiler>").open(cluster.mqtt_addresses[0]) as device:
        device.listen("plant/+/heat")
        device.listen("$share/pool/jobs")
        device.send("plant/3/heat", b"21", retain=True)
        assert device.payloads(1) == [b"21"]
        lines = get(cluster, "http", "/metrics").splitlines()
        values = {line.partition("{")[0].split()[0]: line.split()[-1] for line in lines}  # by name, without labels
        counted = "mqtt_connections", "mqtt_sessions", "fetch_records_total"
        assert [float(values[f"quorumlog_{name}"]) for name in counted] == [1, 1, 1]

        (listed,) = [one for one in client.activity.connections() if one.protocol == "mqtt"]
        assert "&lt;boiler&gt;" in get(cluster, "console", "/connections")
        page = get(cluster, "console", f"/connections/{listed.id}")
        assert all(text in page for text in ("MQTT 3.1.1", "plant/+/heat", '"/topics/mqtt"', "/queues/mqtt.share."))
        assert [one.tag for one in client.activity.consumers()] == ["$share/pool/jobs"]
        assert len(json.loads(get(cluster, "management", "/api/consumers"))) == 1

        with Device("<boiler>").open(cluster.mqtt_addresses[0]) as twin:
            assert "an id of its own" in run_cli(["doctor", "-b", cluster.bootstrap]).stdout
            (listed,) = [one for one in client.activity.connections() if one.protocol == "mqtt"]
            assert client.activity.close_connection(listed.id, "maintenance")
            until(lambda: not twin.is_connected(), "the connection to close")


def test_what_a_member_of_a_shared_subscription_holds_is_shown(cluster):
    def held():
        """How many messages the member holds, according to `queue describe`."""
        described = run_cli(["queue", "describe", consumer.queue, "-b", cluster.bootstrap]).stdout
        (row,) = [line.split() for line in described.splitlines() if line.startswith("member ")]
        return int(row[-1])

    member = Device("member", manual_ack=True)
    with quorumlog.connect(cluster.bootstrap) as client, member.open(cluster.mqtt_addresses[0]):
        member.listen("$share/pool/held")
        member.send("held", b"job")
        member.payloads(1)
        (consumer,) = [one for one in client.activity.consumers() if one.client == "member"]
        assert (held(), [job.attempt for job in consumer.jobs]) == (1, [1])
        assert "Unacknowledged messages" in get(cluster, "console", f"/queues/{consumer.queue}?tab=consumers")
        member.ack(member.got[0].mid, qos=1)
        until(lambda: held() == 0, "the ack")


def test_a_shared_subscription_is_noted_to_have_no_backoff_while_its_members_are_away(cluster):
    with quorumlog.connect(cluster.bootstrap) as client:
        with Device("away", clean_session=False).open(cluster.mqtt_addresses[0]) as member:
            member.listen("$share/pool/away")
            (queue,) = [one.queue for one in client.activity.consumers() if one.client == "away"]
        until(lambda: not client.activity.consumers(queue), "the member to leave")
    assert "\nnote " in run_cli(["queue", "describe", queue, "-b", cluster.bootstrap]).stdout


def test_a_fleet_at_its_limit_leaves_room_for_other_clients(cluster):
    address = cluster.mqtt_addresses[0]
    host, port = address.rsplit(":", 1)
    with ExitStack() as stack:
        for _ in range(CONNECTIONS):
            stack.enter_context(Device().open(address))
        with socket.create_connection((host, int(port)), WAIT) as further:
            assert further.recv(1) == b""  # closed by the node
        assert "ok" in get(cluster, "management", "/api/health/checks/ready-to-serve-clients")


def test_an_operator_lists_and_ends_sessions_and_clears_retained_messages(cluster):
    def cli(*words):
        return run_cli(["mqtt", *words, "-b", cluster.bootstrap])

    def as_json(*words):
        return json.loads(cli(*words, "--output", "json").stdout)

    name = "=<b>rig\u202e"  # needs escaping in CSV, HTML and a terminal
    with Device(name, clean_session=False).open(cluster.mqtt_addresses[0]) as device:
        device.listen("rig/#")
        device.send("rig/<i>", b"\x1b[2J\xff", retain=True)  # would clear a terminal, and is not UTF-8
    (session,) = until(lambda: as_json("sessions", "--offline", "--filter", "rig/#"), "the session to be offline")
    assert (session["client_id"], session["user"], session["expiry_seconds"]) == (name, "", None)
    assert as_json("retained", "list", "rig/+")[0]["payload_base64"] == "G1sySv8="
    shown = cli("sessions").stdout + cli("retained", "list").stdout
    assert "rig/<i>" in shown
    assert not {"\x1b", "\u202e"} & set(shown)
    assert "&lt;b&gt;rig" in get(cluster, "console", "/mqtt/sessions?user=ANONYMOUS")
    assert "rig/&lt;i&gt;" in get(cluster, "console", "/mqtt/retained")
    assert "'=<b>rig" in get(cluster, "console", "/mqtt/sessions?csv=sessions")

    refused = [cli("end"), cli("end", "--prefix", ""), cli("retained", "clear"), cli("retained", "clear", "a/#/b")]
    assert all(one.returncode and "Traceback" not in one.stderr for one in refused)
    assert as_json("end", "--client-id", name, "--dry-run")["ended"] == 1
    code = as_json("retained", "clear", "rig/#", "--dry-run")["exactly"]
    with Device("rig-newer").open(cluster.mqtt_addresses[0]) as device, quorumlog.connect(cluster.bootstrap) as client:
        mqtt = client._session.client.mqtt
        listed = client._session.call(mqtt._list_retained("rig/#", None, None, 10))
        device.send("rig/<i>", b"newer", retain=True)
        assert client._session.call(mqtt._clear_listed(listed, 10)) == 0
    code = as_json("retained", "clear", "rig/#", "--confirm", code)["confirm"]  # that of a refusal
    assert as_json("retained", "clear", "rig/#", "--confirm", code)["cleared"] == 1
    with quorumlog.connect(cluster.bootstrap) as client:
        assert client.mqtt.retained("rig/#") == []
        assert client.mqtt.end_sessions(prefix="=", offline_for=0) == 1
        assert client.mqtt.sessions(client_id=name) == []
