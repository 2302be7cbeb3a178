"""The template unit, and the settings that the manual gives for it."""

import re
import tomllib
from pathlib import Path

from quorumlog.node.config.fields import FIELDS, setting_of
from tests.deploy.tools import DEPLOY
from tests.deploy.unit_files import settings

TEMPLATE = (DEPLOY / "systemd/quorumlog@.service").read_text()


def test_it_differs_from_the_plain_unit_only_in_the_instance():
    plain = re.sub("/node-%i| %i", "", TEMPLATE.replace("node-%i.toml", "node.toml"))
    assert settings(plain) == settings((DEPLOY / "systemd/quorumlog.service").read_text())


def test_the_manual_uses_the_paths_of_an_instance():
    page = (DEPLOY.parent / "docs/cluster/many-cores.md").read_text()
    config = tomllib.loads(re.search("```toml(.*?)```", page, re.DOTALL)[1])
    unit = dict(settings(TEMPLATE.replace("%i", str(config["node_id"]))))
    assert config["data"].startswith(f"/var/lib/{unit['StateDirectory']}/")
    assert unit["ExecStart"].split()[-1] in page


def test_the_units_may_write_to_the_example_paths():
    node = dict(settings((DEPLOY / "systemd/quorumlog.service").read_text()))
    for name, folder in (
        ("data", f"/var/lib/{node['StateDirectory']}"),
        ("audit_log", f"/var/log/{node['LogsDirectory']}"),
    ):
        assert Path(setting_of(FIELDS[name]).example.strip('"')).is_relative_to(folder)
    backup = dict(settings((DEPLOY / "systemd/quorumlog-backup.service").read_text()))
    folder = re.search(r"backup create (/\S+)", (DEPLOY.parent / "docs/recovery/backup.md").read_text())[1]
    assert Path(folder).is_relative_to(backup["ReadWritePaths"].removeprefix("-"))
