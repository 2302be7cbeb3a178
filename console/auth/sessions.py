"""Browser sessions. They live in memory, because each holds a password or the provider's tokens."""

import secrets
from typing import Final, NamedTuple

from quorumlog.console.auth.logins import AnyLogin

SESSION_SECONDS: Final = 12 * 3600
SESSIONS_PER_USER: Final = 32


class Session(NamedTuple):
    """A login, for as long as the node knows it by `login_id`."""

    login: AnyLogin
    login_id: str
    expires_at: float


class Sessions:
    """Sessions by the token in a cookie."""

    def __init__(self) -> None:
        self._sessions: dict[str, Session] = {}

    def create(self, login: AnyLogin, login_id: str, now: float) -> str:
        """Return a new token. A user with too many sessions loses the oldest."""
        self._sessions = {token: session for token, session in self._sessions.items() if now < session.expires_at}
        own = [token for token, session in self._sessions.items() if session.login.user == login.user]
        if len(own) >= SESSIONS_PER_USER:
            self.end(own[0])
        token = secrets.token_urlsafe(32)
        self._sessions[token] = Session(login, login_id, now + SESSION_SECONDS)
        return token

    def find(self, token: str, now: float) -> Session | None:
        """Return None for a token that is unknown or has expired."""
        session = self._sessions.get(token)
        return session if session is not None and now < session.expires_at else None

    def end(self, token: str) -> None:
        """Forget a token, if it is known."""
        self._sessions.pop(token, None)
