"""Browser sessions. They live in memory, because each holds a password or the provider's tokens."""

import secrets
from typing import Final

from quorumlog.node.web.logins import AnyLogin

SESSION_SECONDS: Final = 12 * 3600
SESSIONS_PER_USER: Final = 32


class Sessions:
    """Login by the token in a cookie."""

    def __init__(self) -> None:
        self._sessions: dict[str, tuple[AnyLogin, float]] = {}

    def create(self, login: AnyLogin, now: float) -> str:
        """Return a new token. A user with too many sessions loses the oldest."""
        self._sessions = {token: session for token, session in self._sessions.items() if now < session[1]}
        own = [token for token, (other, _) in self._sessions.items() if other.user == login.user]
        if len(own) >= SESSIONS_PER_USER:
            self.end(own[0])
        token = secrets.token_urlsafe(32)
        self._sessions[token] = login, now + SESSION_SECONDS
        return token

    def find(self, token: str, now: float) -> AnyLogin | None:
        """Return None for a token that is unknown or has expired."""
        login, expiry = self._sessions.get(token, (None, now))
        return login if now < expiry else None

    def end(self, token: str) -> None:
        """Forget a token, if it is known."""
        self._sessions.pop(token, None)
