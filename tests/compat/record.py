"""Fills recorded/ by running a release: `python -m tests.compat.record VERSION WHAT`.

    cluster    three nodes with one of everything, and their backup
    replicas   three small nodes whose snapshots differ; VERSION may be such as 0.7-from-0.3
    data       a single node with one of everything, and its backup, as recorded up to 0.6
    lake       an archive with its Iceberg table, and the single node that serves it
    archive, setup, sql
    names      what the manual shows; record it again whenever surface.py learns to list more

Record the rest only once. `sql` needs Django, PostgreSQL, and MariaDB with mariadb-dump.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.client.sql.mariadb import MariaDB, client_flags
from tests.client.sql.postgres import Postgres, programs
from tests.compat.documented import NAMES, SURFACE_DATA, documented, manual_of
from tests.compat.nodes import LAKE, RECORDED, at_recorded_addresses, at_the_lake, listen, start_on_recorded_data
from tests.compat.release import RELEASES, Release
from tests.compat.sample_data import CLI_LOGIN, USER
from tests.compat.sample_setup import write_set_up_folder
from tests.harness.cluster import Cluster
from tests.harness.waiting import until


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


def record_samples(release, cluster):
    """One sample ends up in table files, blob files and snapshots, the other only in the write-ahead log.

    The third node is never stopped cleanly, so it has both only there.
    """
    first = cluster.node(1)
    for node in cluster.processes:
        listen(node, release.facts.listeners)
    cluster.up()
    with sample_written(release, first, "flushed"):
        for node in cluster.processes[2:]:
            node.kill()
        for node in cluster.processes[:2]:
            node.stop()
    cluster.start()
    cluster.until_ready()
    with sample_written(release, first, "unflushed"):
        if release.facts.has_backups:
            release.run("quorumlog", "acl", "enable", "--admin", USER, "-b", cluster.bootstrap)
            release.run("quorumlog", "backup", "create", first.folder / "backup", "-b", cluster.bootstrap)
            pack(first.folder / "backup", release.version)
        for node in cluster.processes:
            node.kill()


def record_data(release, cluster):
    record_samples(release, cluster)
    pack(cluster.node(1).data, release.version)


def pack_cluster(cluster, name):
    for node in cluster.processes[:3]:
        shutil.copytree(node.data, cluster.folder / f"cluster/node-{node.node_id}")
    pack(cluster.folder / "cluster", name)


def record_cluster(release, cluster):
    with at_recorded_addresses(cluster, release.version):
        record_samples(release, cluster)
    pack_cluster(cluster, release.version)


def record_replicas(release, cluster, name):
    """Node 1 ends with a late snapshot and lacks the last entries, node 2 has an early one, and node 3 has none."""

    def step(action):
        release.run("tests.compat.sample_replicas", action, level, cluster.node(2).client_address)

    first, second, third, fourth = cluster.processes
    creator = name.partition("-from-")[2] or name
    level = RELEASES[creator].level
    with at_recorded_addresses(cluster, name), tempfile.TemporaryDirectory() as folder:
        old = Release(Path(folder), creator)
        for node in cluster.processes:
            node.program = old.node
        cluster.up()
        for node in cluster.processes:
            node.kill()
            node.program = release.node
        cluster.start()
        cluster.until_ready()
        step("early")
        second.stop()
        second.start()
        cluster.until_ready()
        step("middle")
        until(lambda: len(first.status().nodes) == 3, "node 1 has applied the removal")
        fourth.clean_up()
        first.stop()
        step("late")
        second.kill()
        third.kill()
    pack_cluster(cluster, name)


def record_archive(release, cluster):
    release.run("tests.compat.sample_archive", cluster.up().bootstrap, cluster.folder / "archive")
    pack(cluster.folder / "archive", release.version)


def record_lake(release, cluster):
    (node,) = cluster.processes
    listen(node, ("schema_registry",), archive=str(LAKE))
    with at_the_lake():
        LAKE.mkdir()
        cluster.up()
        release.run("tests.compat.sample_lake", json.dumps(node.addresses), LAKE)
        node.kill()
        shutil.copytree(LAKE, cluster.folder / "lake/archive")
    shutil.copytree(node.data, cluster.folder / "lake/data")
    pack(cluster.folder / "lake", release.version)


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


def main(name, what):
    recorders = {
        "archive": record_archive,
        "cluster": record_cluster,
        "data": record_data,
        "lake": record_lake,
        "names": record_names,
        "replicas": partial(record_replicas, name=name),
        "setup": record_setup,
        "sql": record_sql,
    }
    nodes = {"cluster": 3, "replicas": 4}.get(what, 1)
    with tempfile.TemporaryDirectory() as folder:
        release = Release(Path(folder), name.partition("-")[0])
        cluster = Cluster(nodes=nodes, program=release.node, folder=Path(folder), bare=True)
        os.environ.update(CLI_LOGIN)
        try:
            recorders[what](release, cluster)
        finally:
            cluster.clean_up()


if __name__ == "__main__":
    main(*sys.argv[1:])
