"""One single-node cluster per test module."""

import pytest

from tests.security.site import PASSWORD, Site


@pytest.fixture(scope="module")
def site():
    with Site(1) as started:
        yield started
        logs = started.logs()
        assert "Traceback" not in logs, logs[logs.find("Traceback") :][:3000]
        assert PASSWORD[2:] not in logs
