"""Fixtures for the `cluster` of a test module."""

import pytest

from tests.console.web import Http, chromium, console_address


@pytest.fixture
def http(cluster):
    return Http(console_address(cluster, 1))


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def visit(browser, http):
    yield lambda path: browser.driver.get(f"http://{http.address}{path}")
    assert browser.errors() == []
