"""A MariaDB server of our own on loopback. With MYSQLD set to the path of MySQL's server, that runs instead."""

import os
import shutil
import subprocess
import tempfile
import uuid
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import pymysql
import pytest

from tests.harness.ports import free_ports
from tests.harness.waiting import until


def arguments_of(url, database="database"):
    parts = urlsplit(url)
    login = {"user": parts.username, "password": parts.password}
    return {"host": parts.hostname, "port": parts.port, database: parts.path[1:], **login}


def client_flags(url):
    """For MariaDB's command-line programs."""
    database = (flags := arguments_of(url)).pop("database")
    return ["--no-defaults", *(f"--{name}={value}" for name, value in flags.items()), database]


class Connection(pymysql.Connection):
    """With the shortcuts of psycopg, so that tests can be shared."""

    def execute(self, statement, parameters=None):
        cursor = self.cursor()
        cursor.execute(statement, parameters)
        return cursor

    def close(self):
        if self.open:
            super().close()

    def __exit__(self, kind, *_):
        if kind is None:
            self.commit()
        self.close()


class MariaDB:
    def __init__(self):
        self._program = os.environ.get("MYSQLD") or shutil.which("mariadbd") or shutil.which("/usr/sbin/mariadbd")
        if self._program is None:
            (pytest.fail if os.environ.get("REQUIRE_MARIADB") else pytest.skip)("MariaDB's server is not installed")
        [self.port] = free_ports(1)
        self.password = uuid.uuid4().hex

    def __enter__(self):
        self._folder = folder = Path(tempfile.mkdtemp(prefix="quorumlog-mariadb-"))
        self._flags = ["--no-defaults", f"--datadir={folder}/data", f"--tmpdir={folder}", f"--log-error={folder}/e.log"]
        self._flags += ["--innodb-flush-log-at-trx-commit=2", "--loose-innodb-log-file-size=16M"]
        self._options = {"cwd": folder, "stdout": subprocess.DEVNULL}
        if os.geteuid() == 0:  # which the server refuses
            self._options["user"] = "nobody"
            shutil.chown(folder, "nobody")
        (folder / "init.sql").write_text(
            f"create user if not exists test identified by '{self.password}';\n"
            "grant all on *.* to test with grant option;\n"
        )
        if os.environ.get("MYSQLD"):
            subprocess.run([self._program, *self._flags, "--initialize"], check=True, **self._options)
        else:
            subprocess.run(["mariadb-install-db", *self._flags, "--skip-test-db"], check=True, **self._options)
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()
        shutil.rmtree(self._folder)

    def url(self, database="mysql"):
        return f"mysql://test:{self.password}@127.0.0.1:{self.port}/{database}"

    def new_database(self):
        with Connection(**arguments_of(self.url())) as db:
            db.execute(f"create database {(name := f'test_{uuid.uuid4().hex}')}")
        return self.url(name)

    def start(self, *more):
        flags = f"--bind-address=127.0.0.1 --port={self.port} --socket=socket --skip-name-resolve --loose-mysqlx=0"
        command = [self._program, *self._flags, *flags.split(), *more, f"--init-file={self._folder}/init.sql"]
        self._server = subprocess.Popen(command, **self._options)

        def answers():
            assert self._server.poll() is None, (self._folder / "e.log").read_text()
            with suppress(pymysql.OperationalError), Connection(**arguments_of(self.url())):
                return True

        until(answers, "the database starts", 0.1, seconds=60)

    def kill(self):
        self._server.kill()
        self._server.wait()

    def fail_over(self):
        """Crash, and come back read-only like a replica. That does not bind the user `test`."""
        self.kill()
        self.start("--read-only")

    def promote(self):
        with Connection(**arguments_of(self.url())) as db:
            db.execute("set global read_only = 0")
