"""This version works on the SQL tables that each release wrote. See tests/compat/record.py."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.client.sql.mariadb import MariaDB, client_flags
from tests.client.sql.postgres import Postgres, programs
from tests.compat.release import HERE
from tests.harness.cluster import Cluster

pytestmark = pytest.mark.processes


@pytest.mark.slow
@pytest.mark.parametrize("archive", sorted(HERE.glob("recorded/sql-*")), ids=lambda path: path.name)
def test_results_outbox_and_inbox_are_intact(archive, tmp_path):
    subprocess.run(["tar", "-xf", archive], cwd=tmp_path, check=True)
    with Postgres() as postgres, Cluster(1, bare=True) as cluster, ExitStack() as stack:
        load = [programs() / "psql", "-q", "-v", "ON_ERROR_STOP=1", "--file", tmp_path / "sql/site.sql"]
        subprocess.run([*load, postgres.url()], check=True)
        urls = [postgres.url()]
        if (dump := tmp_path / "sql/mysql.sql").exists():
            urls.append(stack.enter_context(MariaDB()).new_database())
            subprocess.run(["mariadb", *client_flags(urls[-1])], input=dump.read_bytes(), check=True)
        check = [sys.executable, "-m", "tests.compat.sample_site", "check", cluster.bootstrap]
        subprocess.run([*check, tmp_path / "sql/site.db", *urls], check=True)
