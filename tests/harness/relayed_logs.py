"""A `caplog` that has all that the blocking client has logged so far. Its records pass through another thread."""

import threading

import pytest

from quorumlog.util.relay import THREAD_NAME

RELAY_SECONDS = 10


def wait_for_relays():
    for thread in threading.enumerate():
        if thread.name == THREAD_NAME and thread.is_alive() and thread is not threading.current_thread():
            thread.join(RELAY_SECONDS)


class RelayedCapture:
    def __init__(self, capture):
        self._capture = capture

    def __getattr__(self, name):
        wait_for_relays()
        return getattr(self._capture, name)


@pytest.fixture
def caplog(caplog):
    return RelayedCapture(caplog)
