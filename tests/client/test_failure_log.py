"""A failed send is logged unless the program has heard of it."""

import contextvars
import logging

import pytest

from quorumlog.aio.producing import failure_log
from tests.client.send_target import SendTarget
from tests.harness.waiting import until


@pytest.fixture
def target(monkeypatch):
    monkeypatch.setattr(failure_log, "GRACE_SECONDS", 0.01)
    with SendTarget() as running:
        yield running


def logged_records(caplog):
    return sum(line.args[0].count for line in caplog.records if line.levelno == logging.ERROR)


def test_sends_with_a_callback_are_not_logged(target, caplog):
    target.hold()
    target.producer.send("refused", b"x").add_done_callback(lambda _: None)
    target.producer.send_many("refused", [b"x"] * 10)
    target.release()
    until(lambda: logged_records(caplog) >= 10)
    assert logged_records(caplog) == 10


@pytest.mark.parametrize("kind", ["producer", "detached"])
@pytest.mark.parametrize("queued", [False, True])
def test_logging_a_failed_send_causes_no_other_line(target, caplog, monkeypatch, kind, queued):
    producer, sent = getattr(target, kind), []

    class Sending(logging.Handler):
        def emit(self, record):
            if queued:
                sent.append(contextvars.Context().run(producer.send, "refused", self.format(record)))
            else:
                sent.append(producer.send("refused", record.levelname))

    monkeypatch.setattr(logging.getLogger("quorumlog"), "handlers", [Sending(logging.ERROR)])
    producer.send("refused", b"x")
    until(lambda: sent and sent[0].done())
    producer.send_many("refused", [b"x"] * 100)  # a line about the line would not come later than this one
    until(lambda: logged_records(caplog) > 100)
    assert logged_records(caplog) == 101
