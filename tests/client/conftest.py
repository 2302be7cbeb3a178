import pytest

from quorumlog.aio.client import facade
from quorumlog.core.producer.core import ProducerSettings


@pytest.fixture
def unlimited_lookups(monkeypatch):
    """For tests of a very short `delivery_timeout`, which on a busy machine would already end the topic's lookup."""
    monkeypatch.setattr(
        facade, "ProducerSettings", lambda **given: ProducerSettings(**given | {"lookup_timeout": None})
    )
