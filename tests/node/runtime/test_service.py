"""A node as a Linux service: SIGHUP, and priorities in the journal."""

import os
import re
import signal
import socket
import sys

import pytest

from quorumlog.cli.main import main
from tests.harness.forking import ForkedProcess
from tests.harness.node import NodeProcess
from tests.harness.waiting import WAIT, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_sighup_reopens_the_audit_log_and_reloads_certificates(tmp_path):
    certify = ["cert", str(tmp_path / "pki"), "--node=1=127.0.0.1"]
    assert main(certify) == 0
    tls = tmp_path / "pki/node-1"
    audit = tmp_path / "audit.log"
    node = NodeProcess(1, tmp_path / "node", {"tls": str(tls), "audit_log": str(audit)})
    node.start()
    try:
        until(lambda: "is uninitialized" in node.output())
        audit.rename(tmp_path / "audit.log.1")
        node.signal(signal.SIGHUP)
        until(audit.exists, "the audit log is opened again, without an event")
        assert audit.stat().st_mode & 0o077 == 0, "only its owner has access"

        (tls / "tls.key").write_text("half written")
        until(lambda: "keeps its current certificate" in node.output())
        node.signal(signal.SIGHUP)
        until(lambda: node.output().count("keeps its current certificate") == 2, "a reload says why it is refused")

        assert main(certify) == 0
        node.signal(signal.SIGHUP)
        until(lambda: "reloaded its TLS files" in node.output())
        assert node.stop() == 0
    finally:
        node.clean_up()


def logged(*arguments, stream_id=None):
    """The lines that a failing command writes to a standard error like the journal's.

    systemd names that stream in JOURNAL_STREAM, as "device:inode". A `stream_id` names another one there.
    """
    journal, stream = socket.socketpair()
    with journal:
        with stream:
            stat = os.fstat(stream.fileno())
            environment = os.environ | {"JOURNAL_STREAM": stream_id or f"{stat.st_dev}:{stat.st_ino}"}
            assert ForkedProcess("quorumlog", arguments, sys.__stdout__, stream, environment).wait(WAIT)
        with journal.makefile() as lines:
            return lines.read().splitlines()


def test_the_journal_gets_a_priority_for_each_line(tmp_path):
    """A line begins with its syslog priority: <3> is an error, and <6> information."""
    node = NodeProcess(1, tmp_path)
    # The node fails, because its port is taken.
    with socket.create_server(("127.0.0.1", int(node.client_address.rpartition(":")[2]))):
        lines = logged("node", "--config", node.config)
    assert all(re.match("<[2-7]>", line) for line in lines), lines
    assert lines[0].startswith("<6>INFO ")
    assert lines[-1].startswith("<3>")
    assert node.client_address in lines[-1]

    assert [line[:3] for line in logged("node", "--config", tmp_path / "missing.toml")] == ["<3>"]
    assert {line[:3] for line in logged("backup", "verify", tmp_path / "missing")} == {"<3>"}


def test_lines_get_no_priority_if_journal_stream_names_another_stream(tmp_path):
    assert logged("node", "--config", tmp_path / "missing.toml", stream_id="1:1")[0].startswith("quorumlog node: ")
