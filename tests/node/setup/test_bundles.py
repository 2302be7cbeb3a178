"""What `quorumlog setup create` writes, and what a bundle refuses."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from cryptography import x509

from dev.docs.markdown import ROOT
from quorumlog.cli.main import main as cli
from quorumlog.node.setup.bundles import software_in
from quorumlog.node.setup.host import settings
from quorumlog.node.setup.host.archive_keys import read_variables
from quorumlog.node.setup.host.certificates import TlsContent
from quorumlog.node.setup.host.machine import Machine
from quorumlog.node.setup.host.main import main
from quorumlog.node.setup.host.nodes import Node, read_record
from quorumlog.node.setup.host.readiness import turn_of
from quorumlog.node.setup.plan import PORTS
from tests.harness.unreadable import fail_stat
from tests.node.setup.wheels import EMPTY_WHEEL, write_empty_wheel
from tests.node.tls.pki import YEAR, Pki, trust

pytestmark = pytest.mark.processes

each_installer = pytest.mark.parametrize(
    "program", ["prod/127.0.0.1.pyz", ROOT / "deploy/quorumlog-host"], ids=["bundle", "clone"]
)


@pytest.fixture
def create(setup):
    """Runs `setup create` with a wheel that has no code, and returns its exit code."""

    def run(*arguments):
        write_empty_wheel(Path())
        try:
            return setup("create", *arguments, "--from", EMPTY_WHEEL)
        except SystemExit as exit:
            return exit.code

    return run


def nodes_in(host):
    """The nodes of a host's bundle, each with its settings and TLS files."""
    with zipfile.ZipFile(f"prod/{host}.pyz") as archive:
        return json.loads(archive.read("bundle.json"))["nodes"]


def telltale_line(secret):
    """The line to search for: a key's first line after its BEGIN line, or a password's only line."""
    lines = secret.splitlines()
    return lines[1] if len(lines) > 1 else lines[0]


def test_a_bundle_has_only_its_own_secrets_and_is_private(create):
    assert create("127.0.0.1", "127.0.0.2") == 0
    (own,) = nodes_in("127.0.0.1")
    (other,) = nodes_in("127.0.0.2")
    bundle = Path("prod/127.0.0.1.pyz").read_text(errors="replace")
    secrets = [path.read_text() for path in (*Path("prod/pki").glob("*/*.key"), Path("prod/admin-password"))]
    assert len(secrets) == 5  # the keys of the authority, two nodes and the administrator, and the password
    assert [one for one in secrets if telltale_line(one) in bundle] == [own["tls"]["tls.key"]]
    assert own["tls"]["ca.crt"] == other["tls"]["ca.crt"]
    assert not [path for path in (Path("prod"), *Path("prod").glob("*.pyz")) if path.stat().st_mode & 0o077]


def test_a_named_host_listens_everywhere_and_its_nodes_get_their_own_ports(create):
    assert create("Log-1,log.example.org@zone-a", "--nodes=2") == 0
    second = nodes_in("log-1")[1]["settings"]
    assert (second["peer_address"], second["peer_advertised"]) == ("0.0.0.0:7171", "log-1:7171")
    assert (second["node_id"], second["host"], second["rack"]) == (2, "log-1", "zone-a")


@pytest.mark.parametrize(
    "arguments",
    [
        "",  # no host
        "a --backup=relative",
        "a --backup=/root/b",  # a folder that the service cannot reach
        "a --backup=/b%n",  # systemd would expand this
        "a --backup=/b --backup-host=c",  # not one of the hosts
        "a a",
        "127.0.0.1:7070",
        "root@10.0.0.1",
        "0.0.0.0",
        "../a",
        "a,c b,c",  # two hosts share a second name
        "a --nodes=0",
        "a --remove=b",  # not one of the hosts
    ],
)
def test_wrong_hosts_are_refused_before_anything_is_written(create, arguments, capsys):
    assert create(*arguments.split()) in (1, 2)
    assert capsys.readouterr().err
    assert not Path("prod").exists()


def test_a_new_host_only_warns_of_expiring_client_certificates_and_a_renewal_replaces_them(ports, create, capsys):
    assert create("127.0.0.1") == 0
    assert cli(["cert", "prod/pki", "--client=till", "--days=9"]) == cli(["cert", "prod/pki", "--client=shop"]) == 0
    till = Path("prod/pki/client-till/tls.crt")
    before = till.read_bytes()
    capsys.readouterr()
    assert create("127.0.0.2") == 0
    warnings = capsys.readouterr().err
    assert "client-till" in warnings
    assert "client-shop" not in warnings
    assert till.read_bytes() == before
    assert create() == 0  # without hosts, it is a renewal
    renewed = x509.load_pem_x509_certificate(till.read_bytes())
    assert renewed.subject.rfc4514_string() == "CN=till"
    assert (renewed.not_valid_after_utc - renewed.not_valid_before_utc).days == 365
    (group,) = json.loads(Path("prod/prometheus-targets.json").read_text())
    assert group["targets"] == [f"127.0.0.{n}:{PORTS['http']}" for n in (1, 2)]


def test_a_renewal_builds_nothing_and_its_bundle_can_still_set_up_a_reinstalled_host(ports, create, setup):
    assert create("127.0.0.1") == 0
    plan = Path("prod/cluster.json")
    plan.write_text(json.dumps(json.loads(plan.read_text()) | {"joined": [1]}))
    Path(EMPTY_WHEEL).unlink()
    assert setup("create") == 0
    bundle = Path("prod/127.0.0.1.pyz")
    assert list(software_in(bundle, running_versions={"1.0"})) == [EMPTY_WHEEL]
    assert software_in(bundle, running_versions={"1.1"}) == {}


@pytest.mark.parametrize(
    "change",
    [
        {"last_node_id": "7"},
        {"joined": None},
        {"passwords": "false"},
        {"hosts": [{"name": "127.0.0.1", "nodes": ["1"]}]},
        {"hosts": [{"name": "127.0.0.1", "nodes": [1]}, {"name": "127.0.0.2", "nodes": [1]}]},
    ],
)
def test_a_wrongly_edited_plan_is_refused(ports, create, change, capsys):
    assert create("127.0.0.1") == 0
    plan = Path("prod/cluster.json")
    plan.write_text(json.dumps(json.loads(plan.read_text()) | change))
    assert create("127.0.0.3") == 1
    assert "cluster.json is damaged" in capsys.readouterr().err


def test_a_host_takes_a_renewed_authority_and_keeps_those_of_its_operator(ports, create, tmp_path):
    # The host's TLS folder trusts the cluster's authority, which is nine years old, and that of the company.
    issued = Pki(Path("prod/pki"), ago=9 * YEAR).node(1)
    held = shutil.copytree(issued, tmp_path / "held")
    trust(held, Pki(Path("prod/pki")), Pki(tmp_path / "company"))
    old, company = x509.load_pem_x509_certificates((held / "ca.crt").read_bytes())
    assert create("127.0.0.1") == 0
    with zipfile.ZipFile("prod/127.0.0.1.pyz") as archive:
        manifest = json.loads(archive.read("bundle.json"))
    content = TlsContent(manifest["nodes"][0]["tls"], manifest["authority_key"])
    assert not content.is_foreign_to(held)
    assert content.is_foreign_to(Pki(tmp_path / "company").node(1))
    content.write(held, os.getgid())
    renewed, kept = x509.load_pem_x509_certificates((held / "ca.crt").read_bytes())
    assert (renewed.public_key(), kept) == (old.public_key(), company)
    assert renewed.not_valid_after_utc > old.not_valid_after_utc + 8 * YEAR


def test_a_lost_authority_is_not_replaced(create):
    assert create("127.0.0.1") == 0
    (key,) = Path("prod/pki/authority").glob("*.key")
    key.unlink()
    assert create() == 1
    assert not key.exists()


@pytest.mark.parametrize("name", ["cluster.json", "admin-password", "pki/client-app/tls.crt"])
def test_an_unreadable_file_of_the_folder_is_not_taken_for_none(ports, create, name, monkeypatch, capsys):
    assert create("127.0.0.1") == cli(["cert", "prod/pki", "--client", "app"]) == 0
    before = (file := Path("prod", name)).read_bytes()
    fail_stat(monkeypatch, file)
    assert create("127.0.0.1") == 1
    assert f"Permission denied: '{file}'" in capsys.readouterr().err
    assert file.read_bytes() == before


def test_a_host_does_not_take_unreadable_data_or_settings_for_none(tmp_path, monkeypatch):
    """Even root cannot read a failing disk, or a network volume that maps it to nobody."""
    machine = Machine(tmp_path)
    (file := tmp_path / "node.toml").write_text('data = "data"')
    fail_stat(
        monkeypatch, tmp_path / "data/identity", machine.settings / "environment", machine.settings / "bundle.json"
    )
    for read in lambda _: Node(file, {}).is_member, read_variables, read_record:
        with pytest.raises(PermissionError):
            read(machine)


@each_installer
def test_the_installer_needs_only_the_standard_library(create, program):
    assert create("127.0.0.1") == 0
    assert "usage:" in subprocess.check_output([sys.executable, "-I", "-S", program, "--help"], text=True)


@each_installer
@pytest.mark.parametrize("other", ["3.11", "3.15"])
def test_another_python_hands_over_or_names_the_fix(create, program, other, tmp_path):
    def run():
        command = python, program, "--help"
        return subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)

    python = shutil.which(f"python{other}", path=f"/usr/local/bin:{os.defpath}") or pytest.skip(f"needs Python {other}")
    assert create("127.0.0.1") == 0
    done = run()
    assert done.returncode == 1
    assert f"nodes need Python 3.14, but this is {other}, and python3.14 is not on the PATH" in done.stderr
    assert "docs/cluster/hosts.md" in done.stderr

    link = tmp_path / "python3.14"
    link.symlink_to(python)
    assert f"{link} does not run as Python 3.14" in run().stderr

    link.unlink()
    link.symlink_to(sys.executable)
    done = run()
    assert done.returncode == 0
    assert "usage:" in done.stdout


def test_a_bundle_that_was_cut_short_says_so(create):
    assert create("127.0.0.1") == 0
    bundle = Path("prod/127.0.0.1.pyz")
    bundle.write_bytes(bundle.read_bytes()[: bundle.stat().st_size // 2])
    done = subprocess.run([sys.executable, bundle], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "copy it again" in done.stderr


def test_missing_prerequisites_are_named_with_their_packages(create, tmp_path, monkeypatch, capsys):
    assert create("127.0.0.1") == 0
    monkeypatch.setitem(sys.modules, "ensurepip", None)
    assert main(["prod/127.0.0.1.pyz"], Machine(tmp_path / "root")) == 1
    said = capsys.readouterr().err
    assert f"python3.{sys.version_info.minor}-venv" in said
    assert "systemd-sysv" in said
    assert not (tmp_path / "root").exists()


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_later_bundle_changes_only_what_the_operator_has_left_alone(newline):
    before = {"rack": "a", "peers": ["x"], "host": "h", "kafka_address": "k"}
    # The operator has changed `rack`, removed `kafka_address`, and added a comment.
    text = 'rack = "mine"\npeers = [\n  "x",\n]\nhost = "h"  # why\n'.replace("\n", newline)
    now = {"rack": "b", "peers": ["x", "y"], "host": "i", "kafka_address": "l", "new": 1}
    merged = settings.merge(text, before, now)
    assert tomllib.loads(merged) == {"rack": "mine", "peers": ["x", "y"], "host": "i", "new": 1}
    assert "# why" in merged


def test_hosts_whose_clocks_nearly_agree_never_have_their_turn_together():
    times = [step / 10 for step in range(200)]
    skews = (0, 0.9, 0.4)  # of each host's clock, in seconds
    turns = [[turn_of(now + skew, host, count=3) is not None for host, skew in enumerate(skews)] for now in times]
    assert max(map(sum, turns)) == 1, "one host at a time"
    assert all(map(any, zip(*turns, strict=True))), "each host gets a turn"
