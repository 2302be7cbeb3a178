"""Lets a release write a set-up folder. Its nodes run on loopback, with what their bundles hold."""

import json
import subprocess
import zipfile
from contextlib import ExitStack

from tests.compat.release import HERE

HOSTS = ("127.0.6.1", "127.0.6.2", "127.0.6.3")
TEN_YEARS = "--days=3650"
"""The certificates' lifetime. A recorded folder is checked years later."""
CHOICES = {"0.7": ("--passwords", "--mqtt-client-certificates=optional", "--backup=/var/backups/quorumlog")}
CHOICES["0.8"] = (*CHOICES["0.7"], "--schema-registry", "--archive=/mnt/quorumlog-archive")
"""By release: further options that its set-up folder remembers."""


def manifest_in(bundle):
    with zipfile.ZipFile(bundle) as archive:
        (manifest,) = [name for name in archive.namelist() if name.endswith(".json")]
        return json.loads(archive.read(manifest))


def nodes_in(bundle):
    """The nodes of a host's bundle, each with its settings and TLS files."""
    return manifest_in(bundle)["nodes"]


def start_node(release, bundle):
    """Start the bundle's only node, without the installer. Returns its process."""
    (node,) = nodes_in(bundle)
    home = release.folder / bundle.stem
    (home / "tls").mkdir(parents=True)
    for name, text in node["tls"].items():
        (home / "tls" / name).write_text(text)
        (home / "tls" / name).chmod(0o600)
    settings = node["settings"] | {"data": str(home / "data"), "tls": str(home / "tls")}
    if first_password := manifest_in(bundle).get("first_password"):
        settings["admin_password_file"] = str(home / "admin-password")
        (home / "admin-password").write_text(first_password)
    (home / "node.toml").write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
    return subprocess.Popen(release.command("quorumlog.node", "--config", home / "node.toml"))


def write_set_up_folder(release):
    """Three hosts have joined, a program has a certificate, and a fourth host is about to replace the third."""
    folder = release.folder / "setup"
    clone = release.folder / "clone"
    subprocess.run(["git", "clone", "-qsn", HERE.parents[1], clone], check=True)
    subprocess.run(["git", "-C", clone, "checkout", "-q", release.facts.commit], check=True)
    release.run(
        "quorumlog", "setup", "create", folder, *HOSTS, "--from", clone, TEN_YEARS, *CHOICES.get(release.version, ())
    )
    with ExitStack() as stack:
        for host in HOSTS:
            node = stack.enter_context(start_node(release, folder / f"{host}.pyz"))
            stack.callback(node.kill)
        release.run("quorumlog", "setup", "finish", folder)
    release.run("quorumlog", "cert", folder / "pki", "--client", "billing", TEN_YEARS)
    replacement = "127.0.6.4,log-4.example.org@zone-b", "--nodes=2", f"--remove={HOSTS[2]}"
    release.run("quorumlog", "setup", "create", folder, *replacement, "--from", clone, TEN_YEARS)
    for bundle in folder.glob("*.pyz"):  # each holds the whole software, and `setup create` writes it anew
        bundle.unlink()
    return folder
