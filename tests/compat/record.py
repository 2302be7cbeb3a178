"""Fills recorded/ by running a release: `python -m tests.compat.record VERSION data|setup|sql|names`.

Record the data once. Record the names again whenever surface.py learns to list more.
`sql` needs Django, PostgreSQL, and MariaDB with mariadb-dump.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.compat.documented import NAMES, SURFACE_DATA, documented, manual_of
from tests.compat.nodes import RECORDED, listen, start_on_recorded_data
from tests.compat.release import Release
from tests.compat.sample_data import CLI_LOGIN, USER
from tests.compat.sample_setup import write_set_up_folder
from tests.harness.cluster import Cluster
from tests.sql.mariadb import MariaDB, client_flags
from tests.sql.postgres import Postgres, programs


def without_logs_and_owner(member):
    is_log = Path(member.name).name.startswith("LOG")
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if is_log else member


def pack(folder, version):
    with tarfile.open(RECORDED / f"{folder.name}-{version}.tar.gz", "w:gz") as archive:
        archive.add(folder, folder.name, filter=without_logs_and_owner)


@contextmanager
def sample_written(release, node, name):
    """The writer keeps its lease and its open transaction until the block ends."""
    command = release.command("tests.compat.sample_data", "hold", name, release.facts.level, json.dumps(node.addresses))
    with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
        try:
            assert writer.stdout.readline() == b"written\n"
            yield
        finally:
            writer.kill()


def record_data(release, cluster):
    """One sample ends up in table files, blob files and snapshots, the other only in the write-ahead log."""
    (node,) = cluster.processes
    listen(node, release.facts.listeners)
    cluster.up()
    with sample_written(release, node, "flushed"):
        node.stop()
    node.start()
    cluster.until_ready()
    with sample_written(release, node, "unflushed"):
        if release.facts.has_backups:
            release.run("quorumlog", "acl", "enable", "--admin", USER, "-b", cluster.bootstrap)
            release.run("quorumlog", "backup", "create", node.folder / "backup", "-b", cluster.bootstrap)
            pack(node.folder / "backup", release.version)
        node.kill()
    pack(node.data, release.version)


def record_sql(release, cluster):
    (folder := release.folder / "sql").mkdir()
    with Postgres() as postgres, MariaDB() as mariadb:
        urls = postgres.url(), mariadb.new_database()
        release.run("tests.compat.sample_site", "write", cluster.up().bootstrap, folder / "site.db", *urls)
        dump = ["mariadb-dump", *client_flags(urls[1]), "--hex-blob", "--skip-comments"]
        subprocess.run([*dump, f"--result-file={folder}/mysql.sql"], check=True)
        subprocess.run([programs() / "pg_dump", "--file", folder / "site.sql", postgres.url()], check=True)
    pack(folder, release.version)


def record_setup(release, _):
    pack(write_set_up_folder(release), release.version)


def record_names(release, cluster):
    (node,) = cluster.processes
    start_on_recorded_data(node, SURFACE_DATA)
    release.run("quorumlog", "cluster", "upgrade", "-b", cluster.bootstrap)
    surface = release.run("tests.compat.surface", json.dumps(node.addresses))
    lines = documented(surface.splitlines(), manual_of(release.facts.commit))
    NAMES.write_text("".join(f"{line}\n" for line in lines))


def main(version, what):
    with tempfile.TemporaryDirectory() as folder:
        release = Release(Path(folder), version)
        cluster = Cluster(nodes=1, program=release.node, folder=Path(folder), bare=True)
        os.environ.update(CLI_LOGIN)
        try:
            recorders = {"data": record_data, "setup": record_setup, "sql": record_sql, "names": record_names}
            recorders[what](release, cluster)
        finally:
            cluster.clean_up()


if __name__ == "__main__":
    main(*sys.argv[1:])
