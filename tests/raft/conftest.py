from collections.abc import Callable
from pathlib import Path

import pytest

Expect = Callable[[Path, str], None]


@pytest.fixture
def expect(pytestconfig: pytest.Config) -> Expect:
    """Asserts that a file holds a text; under `--rewrite` it is made to."""

    def check(path: Path, now: str) -> None:
        if pytestconfig.getoption("rewrite"):
            path.write_text(now)
        assert now == path.read_text()

    return check
