"""Set-up gives the nodes an archive's place and keys."""

import tomllib
from pathlib import Path

import pytest

from quorumlog.node.setup.archive_keys import read_keys
from quorumlog.node.setup.host.machine import SetupFailed

pytestmark = pytest.mark.processes

KEYS = {"AWS_ACCESS_KEY_ID": "reader", "AWS_SECRET_ACCESS_KEY": "se/cr+et"}


def test_keys_are_read_as_people_save_them(tmp_path):
    path = tmp_path / "keys.env"
    text = '# read-only\r\nexport AWS_ACCESS_KEY_ID="reader"\r\naws_secret_access_key = se/cr+et\r\nAWS_REGION=\r\n'
    path.write_bytes(text.encode("utf-16"))
    assert read_keys(path) == KEYS
    for text in "AWS_SECRET_ACCESS_KEY=se/cr+et", "AWS_SECRET_ACCESS_KEY=se/cr+et x", "PATH=se/cr+et":
        path.write_text(text)
        with pytest.raises(SetupFailed) as refusal:
            read_keys(path)
        assert "se/cr+et" not in str(refusal.value)


@pytest.mark.slow
def test_bundles_bring_the_place_and_replace_the_keys(setup, installed_machine, empty_wheel):
    def write_keys(**more):
        # Nothing listens there, and a node must start without its store.
        variables = KEYS | {"AWS_ENDPOINT_URL": "https://127.0.0.1:1"} | more
        Path("keys.env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
        return Path("keys.env").read_text()

    host = installed_machine("host1")
    first = write_keys(AWS_SESSION_TOKEN="first")
    create = "create", "127.0.0.1", "--from", empty_wheel
    assert setup(*create, "--archive=s3://lake/prod") == setup(*create, "--archive-keys=keys.env") == 1
    assert setup(*create, "--archive=s3://lake/prod", "--archive-keys=keys.env") == 0
    assert host.run_installer("prod/127.0.0.1.pyz") == setup("finish") == 0
    environment = host.settings / "environment"
    assert tomllib.loads((host.settings / "node.toml").read_text())["archive"] == "s3://lake/prod"
    assert (environment.read_text(), environment.stat().st_mode & 0o777) == (first, 0o600)
    assert "se/cr+et" not in Path("prod/cluster.json").read_text() + (host.settings / "bundle.json").read_text()

    environment.write_text(f"{first}QUORUMLOG_LOG_LEVEL=info\n")
    second = write_keys()
    assert setup("create", "--archive-keys=keys.env") == 0
    Path("keys.env").unlink()
    assert setup("create") == host.run_installer("prod/127.0.0.1.pyz") == 0  # the folder remembers
    assert environment.read_text() == f"QUORUMLOG_LOG_LEVEL=info\n{second}"
