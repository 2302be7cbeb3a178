"""Users and ACLs in the blocking client."""

import builtins
from collections.abc import Iterable

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import Acl
from quorumlog.sync.session import Session
from quorumlog.util.durations import Timeout


class Users:
    """The users of all protocols; `client.users`. New passwords are hashed here, and never sent."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> builtins.list[str]:
        """Return the sorted names."""
        return self._session.call(self._session.client.users.list(timeout=timeout), timeout)

    def create(
        self, name: str, password: str, *, if_not_exists: bool = False, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> bool:
        """Create a user. With `if_not_exists`, an existing one keeps its password, and the result is False."""
        return self._session.call(
            self._session.client.users.create(name, password, if_not_exists=if_not_exists, timeout=timeout), timeout
        )

    def set_password(self, name: str, password: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Change a password, which ends the logins with the old one. Users may change their own."""
        self._session.call(self._session.client.users.set_password(name, password, timeout=timeout), timeout)

    def delete(self, name: str, *, if_exists: bool = False, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Delete a user and its ACLs, and end its logins."""
        self._session.call(self._session.client.users.delete(name, if_exists=if_exists, timeout=timeout), timeout)


class Acls:
    """Permissions; `client.acls`. They apply once they are enabled."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> builtins.list[Acl]:
        """Return all ACLs, sorted."""
        return self._session.call(self._session.client.acls.list(timeout=timeout), timeout)

    def add(self, acls: Acl | Iterable[Acl], *, timeout: Timeout = DEFAULT_TIMEOUT) -> bool:
        """Add ACLs, such as those of `Acl.for_role`. Returns whether any was new."""
        return self._session.call(self._session.client.acls.add(acls, timeout=timeout), timeout)

    def remove(self, acls: Acl | Iterable[Acl], *, timeout: Timeout = DEFAULT_TIMEOUT) -> bool:
        """Remove exactly these ACLs. Returns whether any existed."""
        return self._session.call(self._session.client.acls.remove(acls, timeout=timeout), timeout)

    def enable(self, admin: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Give `admin`, a user or a certificate's name, the admin role, and deny whatever no ACL allows."""
        self._session.call(self._session.client.acls.enable(admin, timeout=timeout), timeout)

    def disable(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Let every client do everything. Users and ACLs are kept."""
        self._session.call(self._session.client.acls.disable(timeout=timeout), timeout)

    def enabled(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> bool:
        """Return whether permissions are on."""
        return self._session.call(self._session.client.acls.enabled(timeout=timeout), timeout)

    def whoami(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> str | None:
        """Return the principal of this client; None if it is anonymous."""
        return self._session.call(self._session.client.acls.whoami(timeout=timeout), timeout)

    def export_state(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> pb.SecuritySettings:
        """Return the users with their password hashes, the ACLs and the switch, for a backup."""
        return self._session.call(self._session.client.acls.export_state(timeout=timeout), timeout)

    def import_state(self, state: pb.SecuritySettings, *, timeout: Timeout = DEFAULT_TIMEOUT) -> builtins.list[str]:
        """Add an exported state. It never turns permissions off. Returns the users who kept their present password."""
        return self._session.call(self._session.client.acls.import_state(state, timeout=timeout), timeout)
