"""Set-up turns on passwords and a device maker's CA for the MQTT port."""

import json
from pathlib import Path

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.node.setup.plan import PORTS
from tests.node.mqtt.clients import Device

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def answer_to(*, user=None, password=None, certificate=None):
    """Connect a device with this login, and return the reason in its CONNACK. `certificate` is a TLS folder."""
    device = Device()
    files = (f"{certificate}/tls.crt", f"{certificate}/tls.key") if certificate else ()
    device.tls_set("prod/pki/authority/ca.crt", *files)
    device.username_pw_set(user, password)
    with device.open(f"127.0.0.1:{PORTS['mqtt']}"):
        return device.connack_reason


def test_a_later_bundle_lets_devices_and_apps_share_the_port(setup, installed_machine, empty_wheel):
    host = installed_machine("host1")
    assert (
        setup("create", "127.0.0.1", "--from", empty_wheel)
        == host.run_installer("prod/127.0.0.1.pyz")
        == setup("finish")
        == 0
    )
    assert main(["cert", "maker", "--client=d7"]) == 0
    # The maker's CA comes in one file with its private key, which must not reach the host.
    with_key = Path("maker.pem")
    with_key.write_text("".join(one.read_text() for one in sorted(Path("maker/authority").iterdir())))
    assert setup("create", "--mqtt-client-ca=prod/pki/authority/ca.crt") == 1  # the cluster's own authority
    assert setup("create", "--mqtt-client-ca=missing") == 1
    assert setup("create", "--mqtt-client-ca", with_key, "--mqtt-client-certificates=none") == 1
    assert setup("create", "--mqtt-client-ca", with_key, "--mqtt-client-certificates=optional") == 0
    assert setup("create") == host.run_installer("prod/127.0.0.1.pyz") == 0  # the folder remembers
    assert "PRIVATE KEY" not in (host.settings / "device-ca.crt").read_text()
    with quorumlog.connect(f"127.0.0.1:{PORTS['client']}", tls="prod/pki/client-admin") as admin:
        admin.users.create("app", "its password")
        admin.acls.add(quorumlog.Acl(name, "read", "mqtt-topic", "news") for name in ("app", "device:d7"))
    assert answer_to(certificate="maker/client-d7") == answer_to(user="app", password="its password") == "Success"
    assert answer_to() == "Not authorized"


@pytest.mark.usefixtures("ports")
def test_no_bundle_is_made_of_a_stored_file_that_nodes_would_refuse(setup, empty_wheel, capsys):
    create = "create", "--from", empty_wheel
    assert setup("create", "127.0.0.1", "--from", empty_wheel) == 0
    assert main(["cert", "first", "--client=d7"]) == main(["cert", "second", "--client=d7"]) == 0
    first, second = (Path(name, "authority/ca.crt").read_text() for name in ("first", "second"))
    plan = Path("prod/cluster.json")
    plan.write_text(json.dumps(json.loads(plan.read_text()) | {"mqtt_client_ca": first + second}))  # as 0.7 could
    assert setup(*create) == 1
    assert "--mqtt-client-ca" in capsys.readouterr().err
    Path("makers.crt").write_text(f"{first}# maker:\n{second}")
    assert setup(*create, "--mqtt-client-ca=makers.crt") == setup(*create) == 0
