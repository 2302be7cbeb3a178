import sys
from collections.abc import Callable
from pathlib import Path

import pytest

# The helpers beside the tests are imported as tests.raft.*, the name under which mypy knows them. Behind everything
# else, so that the top-level folders do not hide a package.
sys.path.append(str(Path(__file__).parents[2]))

Expect = Callable[[Path, str], None]


@pytest.fixture
def expect(pytestconfig: pytest.Config) -> Expect:
    """Asserts that a file holds a text; under `--rewrite` it is made to."""

    def check(path: Path, now: str) -> None:
        if pytestconfig.getoption("rewrite"):
            path.write_text(now)
        assert now == path.read_text()

    return check
