"""One single-node cluster per test module."""

from contextlib import ExitStack

import pytest

from tests.node.security.site import PASSWORD, Site


@pytest.fixture(scope="module")
def site():
    with Site(1) as started:
        # Never reached, but every login and request then passes through the quota code too.
        started.native.quotas.set(None, produce_bytes=10**9, fetch_bytes=10**9, requests=10**6)
        yield started
        assert PASSWORD[2:] not in started.logs()


@pytest.fixture
def client(site):
    with ExitStack() as stack:
        yield lambda user: stack.enter_context(site.client(user))
