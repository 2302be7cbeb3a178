"""A PostgreSQL server of our own on loopback."""

import os
import shutil
import signal
import subprocess
import tempfile
import uuid
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest

from tests.harness.ports import free_ports
from tests.harness.waiting import until


def programs():
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if found is None:
        (pytest.fail if os.environ.get("REQUIRE_POSTGRES") else pytest.skip)("PostgreSQL's server is not installed")
    return Path(found).resolve().parent


def accepts(url):
    with suppress(psycopg.OperationalError), psycopg.connect(url):
        return True


class Postgres:
    def __init__(self, *, fsync=False):
        self._programs, self._fsync = programs(), fsync
        [self.port] = free_ports(1)

    def __enter__(self):
        self._folder = Path(tempfile.mkdtemp(prefix="quorumlog-postgres-"))
        self._options = {"cwd": self._folder, "stdout": subprocess.DEVNULL}
        if os.geteuid() == 0:  # which the server refuses
            self._options["user"] = "nobody"
            shutil.chown(self._folder, "nobody")
        self.password = uuid.uuid4().hex
        (self._folder / "password").write_text(self.password)
        flags = "-D data -U test -A password --pwfile password -E UTF8 --no-locale --no-sync"
        subprocess.run([self._programs / "initdb", *flags.split()], check=True, **self._options)
        self.start()
        return self

    def __exit__(self, *_):
        self._server.send_signal(signal.SIGQUIT)
        self._server.wait()
        shutil.rmtree(self._folder)

    def url(self, database="postgres"):
        return f"postgresql://test:{self.password}@127.0.0.1:{self.port}/{database}"

    def new_database(self):
        with psycopg.connect(self.url(), autocommit=True) as db:
            db.execute(f"create database {(name := f'test_{uuid.uuid4().hex}')}")
        return self.url(name)

    def start(self):
        flags = f"-D data -h 127.0.0.1 -p {self.port} --unix_socket_directories= --fsync={self._fsync}"
        command, self._server = [self._programs / "postgres", *flags.split(), "--log_min_messages=fatal"], None

        def answers():
            if self._server is None or self._server.poll() is not None:  # it exits while old processes remain
                self._server = subprocess.Popen(command, **self._options)
            return accepts(self.url())

        until(answers, "PostgreSQL starts", 0.1, seconds=60)

    def kill(self):
        """Its other processes notice, and exit without a checkpoint."""
        self._server.kill()
        self._server.wait()

    def fail_over(self):
        """Crash, and come back as a standby that has the whole log, like a synchronous replica."""
        self.kill()
        (self._folder / "data/standby.signal").touch()
        self.start()

    def promote(self):
        with psycopg.connect(self.url(), autocommit=True) as db:
            db.execute("select pg_promote()")

    @contextmanager
    def pooler(self, url, *, resets=True):
        """Yield `url` through PgBouncer. With `resets`, each transaction seems to get another server connection."""
        if not (program := shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")):
            (pytest.fail if os.environ.get("REQUIRE_POSTGRES") else pytest.skip)("PgBouncer is not installed")
        [port] = free_ports(1)
        (self._folder / "users").write_text(f'"test" "{self.password}"\n')
        (self._folder / "pooler.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={self.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            "admin_users = test\n"
            f"auth_type = plain\nauth_file = users\npool_mode = transaction\nserver_reset_query_always = {resets:d}\n"
        )
        pooled = url.replace(f":{self.port}/", f":{port}/")
        with subprocess.Popen([program, "-q", "pooler.ini"], **self._options) as process:
            try:
                until(lambda: accepts(pooled), "PgBouncer starts", 0.1)
                yield pooled
            finally:
                process.kill()
