"""Applications mock the blocking client in their own tests."""

import inspect
from unittest import mock

import pytest

import quorumlog

pytestmark = pytest.mark.processes


def test_a_mock_of_a_blocking_method_is_not_async_and_checks_its_arguments():
    assert not inspect.iscoroutinefunction(inspect.unwrap(quorumlog.Producer.flush))  # what mock asks
    assert not isinstance(mock.Mock(spec=quorumlog.Producer).flush, mock.AsyncMock)
    producer = mock.create_autospec(quorumlog.Producer, instance=True)
    producer.flush(timeout=1)
    with pytest.raises(TypeError):
        producer.flush(seconds=1)


def test_the_signature_of_a_job_can_be_read():
    assert "attempt" in inspect.signature(quorumlog.Job).parameters
