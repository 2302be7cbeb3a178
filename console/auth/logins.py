"""What a visitor claims to be. Only the node checks it."""

import base64
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property

from quorumlog.aio.credentials import Credentials, TokenCredentials
from quorumlog.aio.token_sources import checked_token
from quorumlog.common.oidc.formats import unverified_claims
from quorumlog.console.errors import HttpError
from quorumlog.proto.scram import PASSWORD_BYTES_MAX

# Both logins are `insecure`: without TLS, nodes listen beyond loopback only if the operator has passed --insecure.


@dataclass(frozen=True, slots=True)
class Login:
    """A user name and password."""

    user: str
    password: str = field(repr=False)

    @property
    def credentials(self) -> Credentials:
        return Credentials(self.user, self.password, insecure=True)


@dataclass(frozen=True)
class BearerLogin:
    """An access token. A browser's session also has `refresh`, which gives the later ones."""

    token: str = field(repr=False)
    refresh: Callable[[], str] | None = None
    user: str = field(default="", compare=False)
    """Empty until the node has named it."""

    @cached_property
    def credentials(self) -> TokenCredentials:
        """The client credentials, which keep the latest token while the session has no client."""
        credentials = TokenCredentials(self.refresh or self.token, insecure=True)
        credentials.use(self.token)
        return credentials


type AnyLogin = Login | BearerLogin


def header_login(header: str, issuers: list[str]) -> AnyLogin:
    """Read an Authorization header. Tools that know only Basic give a token as the password. Raises HttpError."""
    scheme, _, value = header.partition(" ")
    with suppress(ValueError):
        if scheme.lower() == "bearer":
            return BearerLogin(checked_token(value))
        if scheme.lower() == "basic":
            user, password = base64.b64decode(value, validate=True).decode().split(":", 1)
            cannot_be_password = not user or len(password) > PASSWORD_BYTES_MAX
            if issuers and (cannot_be_password or unverified_claims(password.strip()).get("iss") in issuers):
                return BearerLogin(checked_token(password))
            return Login(user, password)
    hint = "use curl -u USER, or --oauth2-bearer TOKEN"
    raise HttpError(401, "UNAUTHENTICATED", "the Authorization header is not valid", hint)
