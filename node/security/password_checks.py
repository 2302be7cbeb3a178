"""Compares a plain password with a user's current and previous one."""

from __future__ import annotations

import hmac
import secrets
from collections import deque
from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.scram import matches

EXPIRED_MAX: Final = 1024


class PasswordChecks:
    """Only the hashing thread uses it.

    An expired password is hashed only once: workers that retry it would otherwise keep that thread from all other
    logins. A valid one is never remembered, because a quick answer would give away a correct guess.
    """

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._expired: deque[bytes] = deque(maxlen=EXPIRED_MAX)

    def matching(
        self, password: bytes, current: pb.ScramCredential, previous: pb.ScramCredential | None, *, expired: bool
    ) -> pb.ScramCredential | None:
        """Return the credential that fits, if any. `expired`: the previous password is no longer valid."""
        second = previous or current  # hashed in any case, or the time would show who has a previous password
        digest = hmac.digest(self._key, current.stored_key + second.stored_key + password, "sha256")
        if expired and digest in self._expired:
            return previous
        if matches(current, password):
            return current
        if not matches(second, password):
            return None
        if expired:
            self._expired.append(digest)
        return previous
