import itertools

import pytest

from quorumlog.cli.main import main

_NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.connect() as connected:
        yield connected


@pytest.fixture
def name():
    return f"q{next(_NUMBERS)}"


@pytest.fixture
def run(cluster, monkeypatch, capfd):
    monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", cluster.bootstrap)

    def run(line, *more, code=0):
        assert main([*line.split(), *more]) == code
        printed = capfd.readouterr()
        return printed.err if code else printed.out

    return run
