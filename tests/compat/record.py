"""Records surface-0.1.txt and data-0.1.tar.gz by running the release: `python -m tests.compat.record`."""

import tarfile
import tempfile
from pathlib import Path

from tests.compat.release import HERE, Release
from tests.integration.cluster import LocalCluster


def without_logs_and_owner(member):
    is_log = Path(member.name).name.startswith("LOG")
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if is_log else member


with tempfile.TemporaryDirectory() as folder:
    release = Release(Path(folder))
    cluster = LocalCluster(Path(folder), nodes=1, program=release.node)
    (node,) = cluster.nodes
    try:
        cluster.up()
        (HERE / "surface-0.1.txt").write_text(release.run("surface", cluster.bootstrap))
        # One topic ends up in table files and snapshots, the other only in the write-ahead log.
        release.run("sample_data", "write", cluster.bootstrap, "flushed")
        node.stop()
        node.start()
        cluster.until_ready()
        release.run("sample_data", "write", cluster.bootstrap, "unflushed")
    finally:
        cluster.clean_up()
    with tarfile.open(HERE / "data-0.1.tar.gz", "w:gz") as archive:
        archive.add(node.data, "data", filter=without_logs_and_owner)
