"""Checks RocketMQ's signatures against a file of passwords. The cluster has only hashes, which cannot check them."""

import hmac
import logging
import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from quorumlog.aio.credentials import Credentials
from quorumlog.common.text import TextInvalid, read_text
from quorumlog.errors import InvalidRequest
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.tools.bridges.rocketmq.status import Refused

FILE_BYTES_MAX: Final = 1 << 20

_AUTHORIZATION: Final = re.compile(
    r"MQv2-HMAC-SHA1 Credential=(.{1,512}), ?SignedHeaders=x-mq-date-time, ?Signature=([0-9a-fA-F]{40})"
)
_log = logging.getLogger("quorumlog")


def parse_users(text: str) -> dict[str, str]:
    """Read lines of `name:password`. Raises TextInvalid, which never quotes a line."""
    users: dict[str, str] = {}
    for number, line in enumerate(map(str.strip, text.rstrip("\x1a").split("\n")), 1):
        if not line or line.startswith("#"):
            continue
        name, _, password = map(str.strip, line.partition(":"))
        try:
            Credentials(name, password)
        except InvalidRequest:
            raise TextInvalid(f"line {number} is not NAME:PASSWORD") from None
        if not name.isascii():
            raise TextInvalid(f"the name in line {number} is not ASCII, so no client could send it")
        if users.setdefault(name, password) != password:
            raise TextInvalid(f"line {number} gives a second password for its user")
    return users


def named_user(users: Mapping[str, str], authorization: str) -> str:
    """Return the user that a call names, unverified. An unknown name gives "": it may be a misplaced password."""
    key = match[1] if (match := _AUTHORIZATION.fullmatch(authorization)) else ""
    # The Go and C++ clients send NAME/REGION/SERVICE.
    return next((name for name in (key, key.rsplit("/", 2)[0]) if name in users), "")


def verify(users: Mapping[str, str], authorization: str, signed_time: str, now: float) -> str:
    """Return the user who signed a call. Raises Refused."""
    hint = "use a name from the bridge's users file as the access key, and its password as the secret"
    if (match := _AUTHORIZATION.fullmatch(authorization)) is None:
        raise Refused(mq.UNAUTHORIZED, "the request is not signed", hint)
    user = named_user(users, authorization)
    signature = bytes.fromhex(match[2])
    expected = hmac.digest(users.get(user, "").encode(), signed_time.encode(errors="replace"), "sha1")
    if not (hmac.compare_digest(expected, signature) and user):
        raise Refused(mq.UNAUTHORIZED, "the access key or the secret is wrong", hint)
    # Clients sign their local time without its zone, so only the day can be checked.
    today = datetime.fromtimestamp(now, UTC)
    if not any(signed_time.replace("-", "").startswith(f"{today + timedelta(days):%Y%m%d}") for days in (0, -1, 1)):
        raise Refused(mq.UNAUTHORIZED, "the date of the signature is off by more than a day", "set the client's clock")
    return user


class UsersFile:
    """The passwords in a file. Raises InvalidRequest if it cannot be used."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._problem = ""
        self.passwords = self._read()
        if not self.passwords:
            raise InvalidRequest(f"the users file {path} has no users", hint="write one NAME:PASSWORD per line")
        if path.stat().st_mode & 0o004:
            _log.warning("every user of this machine can read the passwords in %s: run chmod o-r on it", path)

    def reload(self) -> None:
        """Read the file again. While the file is broken, the previous users stay."""
        if self._path.is_fifo():  # it can be read only once
            return
        try:
            self.passwords, self._problem = self._read(), ""
        except InvalidRequest as error:
            if error.message != self._problem:
                _log.warning("%s; keeping the previous users", error.message)
            self._problem = error.message

    def _read(self) -> dict[str, str]:
        try:
            return parse_users(read_text(self._path, FILE_BYTES_MAX))
        except (OSError, TextInvalid) as error:
            cause = error.strerror if isinstance(error, OSError) else error
            message = f"the users file {self._path} cannot be used: {cause}"
            raise InvalidRequest(message, hint="give a text file with one NAME:PASSWORD per line") from None
