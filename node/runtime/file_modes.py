"""Keeps records, password hashes and audit events from the machine's other users."""

import os
import shlex
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorumlog.common.findings import finding
from quorumlog.node.config.settings import NodeConfig
from quorumlog.proto import client_pb2 as pb

_GROUP_AND_OTHERS: Final = 0o077


@contextmanager
def private_files() -> Iterator[None]:
    """Make new files private with the umask, since RocksDB and log file reopening accept no file mode."""
    before = os.umask(_GROUP_AND_OTHERS)
    try:
        yield
    finally:
        os.umask(before)


def mode_findings(config: NodeConfig) -> Iterator[pb.Finding]:
    """Warn of what is not private. The node changes no mode, because an operator may have chosen it."""
    for what, path in ("data folder", config.data), ("audit log", config.audit_log):
        if path is None:
            continue
        try:
            mode = path.stat().st_mode
        except OSError:  # the audit log is missing between a rotation and the next event
            continue
        if mode & _GROUP_AND_OTHERS and (stat.S_ISDIR(mode) or stat.S_ISREG(mode)):
            yield finding(
                pb.WARNING,
                "FILE_NOT_PRIVATE",
                config.node_id,
                f"the {what} {path} is not private: its mode {stat.S_IMODE(mode):04o} gives other users access",
                f"run on its machine: chmod go= {shlex.quote(str(path.absolute()))}",
            )
