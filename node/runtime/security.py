"""The IO behind logins and auditing: the hashing thread, the password files and the audit file."""

import logging
from collections.abc import Callable
from pathlib import Path

from quorumlog.common.acls import RECOVERY_USER
from quorumlog.common.text import TextInvalid, read_password
from quorumlog.node.api import audit
from quorumlog.node.api.authentication import Authenticator
from quorumlog.node.clock import SystemClock
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import ConfigError
from quorumlog.node.runtime.workers import ThreadPool
from quorumlog.node.telemetry.audit_file import AuditFile
from quorumlog.proto.client_pb2 import ScramCredential
from quorumlog.proto.scram import hash_password

log = logging.getLogger(__name__)


def _credentials(setting: str, path: Path) -> list[ScramCredential]:
    try:
        return hash_password(read_password(path).encode())
    except TextInvalid as error:
        raise ConfigError(f"{setting} = {str(path)!r} cannot be used: {error}") from None


class SecurityIo:
    """Raises ConfigError if a file of the settings cannot be used."""

    def __init__(self, config: NodeConfig, logins: Authenticator) -> None:
        # One thread, so that a flood of logins takes at most one core.
        self._hashing: ThreadPool | None = None
        self.audit_file: AuditFile | None = None
        logins.offload = self._offload
        logins.clock = SystemClock()
        if (path := config.admin_password_file) is not None:
            logins.first_admin = _credentials("admin_password_file", path)
        if (path := config.recovery_password_file) is not None:
            logins.recovery = _credentials("recovery_password_file", path)
            log.warning("the user %s may do everything here: unset recovery_password_file when done", RECOVERY_USER)
        audit.log.setLevel(logging.INFO)
        if (path := config.audit_log) is not None:
            try:
                self.audit_file = AuditFile(path)
            except OSError as error:
                raise ConfigError(f"audit_log = {str(path)!r} cannot be written: {error.strerror}") from None
            audit.log.addHandler(self.audit_file)

    def _offload(self, work: Callable[[], bool], done: Callable[[bool], None]) -> None:
        def finished(correct: bool, error: BaseException | None) -> None:
            if error is not None:  # `done` must still run, because all other logins wait for it
                log.error("internal error while hashing a password", exc_info=error)
            done(error is None and correct)

        self._hashing = self._hashing or ThreadPool(1, "password-hashing")
        self._hashing.run(work, finished)

    def reopen_audit_log(self) -> None:
        """Let go of a file that was rotated, without waiting for the next event."""
        if self.audit_file is not None:
            try:
                self.audit_file.reopenIfNeeded()
            except OSError as error:
                log.error("audit_log = %r cannot be reopened: %s", self.audit_file.baseFilename, error.strerror)

    def close(self) -> None:
        """End the thread, and close the file."""
        if self._hashing is not None:
            self._hashing.shutdown(wait=False)
        if self.audit_file is not None:
            audit.log.removeHandler(self.audit_file)
            self.audit_file.close()
            self.audit_file = None
