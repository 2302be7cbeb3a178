import uuid
from contextlib import closing
from functools import partial

import pytest

from quorumlog.sql import create_tables
from tests.client.sql.helpers import open_url
from tests.client.sql.mariadb import MariaDB
from tests.client.sql.postgres import Postgres
from tests.harness.cluster import Cluster


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, bare=True) as started:
        yield started


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as server:
        yield server


@pytest.fixture(scope="module")
def mariadb():
    with MariaDB() as server:
        yield server


@pytest.fixture(params=["sqlite", *(pytest.param(one, marks=pytest.mark.slow) for one in ("postgresql", "mysql"))])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/test.db"
    return request.getfixturevalue("mariadb" if request.param == "mysql" else "postgres").new_database()


@pytest.fixture
def server(request, url):
    return request.getfixturevalue("mariadb" if url.startswith("mysql") else "postgres")


@pytest.fixture
def connect(url):
    return partial(open_url, url)


@pytest.fixture
def db(connect):
    with closing(connect()) as connection:
        create_tables(connection)
        connection.commit()
        yield connection


@pytest.fixture
def name():
    return f"t{uuid.uuid4().hex[:12]}"


@pytest.fixture
def topic(client, name):
    return client.topics.create(name, partitions=1).name
