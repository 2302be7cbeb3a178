"""A client's password or token: where it comes from, and how it is sent."""

import os
import re
from base64 import b64encode
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from quorumlog.aio.token_sources import ClientCredentials, TokenSource, checked_token, configured_source
from quorumlog.common.addresses import is_loopback
from quorumlog.common.oidc.formats import time_claim, unverified_claims
from quorumlog.common.paths import user_path
from quorumlog.common.text import TextInvalid, read_password
from quorumlog.errors import InvalidRequest
from quorumlog.proto.scram import PASSWORD_BYTES_MAX
from quorumlog.util.clock import wall_seconds

USER_VARIABLE: Final = "QUORUMLOG_USER"
PASSWORD_VARIABLE: Final = "QUORUMLOG_PASSWORD"
FILE_VARIABLE: Final = "QUORUMLOG_PASSWORD_FILE"
INSECURE_VARIABLE: Final = "QUORUMLOG_CLIENT_INSECURE"
RENEWAL_SHARE: Final = 0.8
"""A token is renewed after this share of the lifetime that it had left on arrival."""


class Login:
    """What a client sends with each call. `insecure` allows sending it to other machines without TLS."""

    secret_name = "password"

    def __init__(self, insecure: bool) -> None:
        self.user = self.token = ""
        self.metadata: tuple[tuple[str, str], ...] = ()
        self._insecure = insecure or os.environ.get(INSECURE_VARIABLE, "").lower() in ("1", "true", "yes")

    def check_plain_text(self, address: str) -> None:
        """Raise InvalidRequest unless the secret may travel to that address in the clear."""
        host = re.sub("^(dns:(///)?|ipv[46]:)", "", address.rpartition(":")[0])
        if not (is_loopback(host) or self._insecure):
            raise InvalidRequest(
                f"the {self.secret_name} would travel to {address} without encryption",
                hint=f"use TLS; on a trusted network, pass insecure=True or --insecure, or set {INSECURE_VARIABLE}=1",
            )


class Credentials(Login):
    """A user name and its password. Raises InvalidRequest."""

    def __init__(self, user: object, password: str | None, insecure: bool = False) -> None:
        super().__init__(insecure)
        if not (isinstance(user, str) and user and user.isprintable() and ":" not in user):
            raise InvalidRequest("the user name is missing or not valid", hint="give printable text without ':'")
        if password is None:
            hint = f"pass password= or --password-file, or set {PASSWORD_VARIABLE} or {FILE_VARIABLE}"
            raise InvalidRequest(f"no password was given for user {user!r}", hint=hint)
        self.user, self.password = user, password
        encoded = b64encode(user.encode() + b":" + encode_password(password)).decode()
        self.metadata = (("authorization", f"Basic {encoded}"),)


class TokenCredentials(Login):
    """The latest token, and where the next comes from. `TokenRenewal` fetches that. Raises InvalidRequest."""

    secret_name = "token"

    def __init__(self, source: TokenSource, insecure: bool = False) -> None:
        super().__init__(insecure)
        self.source = source if callable(source) else None
        self._expires_at = self._renew_at = 0.0
        if not callable(source):
            self.use(source)

    def use(self, token: object) -> None:
        """Send this token from now on. Raises InvalidRequest."""
        self.token = checked_token(token)
        self.metadata = (("authorization", f"Bearer {self.token}"),)
        claims, now = unverified_claims(self.token), wall_seconds()
        expiry, issued = time_claim(claims, "exp") or now, time_claim(claims, "iat")
        # If a token comes from the future, or a new one has already expired, this machine's clock is wrong.
        if issued is not None and (issued > now or (expiry < now and isinstance(self.source, ClientCredentials))):
            expiry += now - issued
        self._expires_at = expiry
        self.plan_renewal(RENEWAL_SHARE)

    def plan_renewal(self, share: float) -> None:
        """Ask the source again after this share of the token's remaining time."""
        now = wall_seconds()
        self._renew_at = now + share * (self._expires_at - now)

    @property
    def seconds_to_renewal(self) -> float:
        return self._renew_at - wall_seconds()


COMMAND_LINE: Final[ContextVar[Login | None]] = ContextVar("credentials", default=None)
"""The login of the running command, for every client that it opens."""


class ChannelWithLogin:
    """Stands in for a channel when stubs are made. gRPC's own call credentials work only with TLS."""

    def __init__(self, channel: object, login: Login) -> None:
        self._channel = channel
        self._login = login
        self.tokens_sent: set[str] = set()
        """The tokens that open calls may still be using."""

    def __getattr__(self, kind: str) -> Any:
        declare = getattr(self._channel, kind)
        return lambda *method, **codecs: partial(self._call, declare(*method, **codecs))

    def _call(self, method: Callable[..., Any], *request: object, **options: object) -> Any:
        if self._login.token:
            self.tokens_sent.add(self._login.token)
        return method(*request, metadata=self._login.metadata, **options)


def credentials_of(
    bootstrap: str | Sequence[str] | None,
    user: str | None,
    password: str | None,
    insecure: bool,
    token: TokenSource | None,
) -> Login | None:
    """Return the login for these arguments of `connect`. The environment's login applies only without `bootstrap`."""
    if user is None and password is None:
        if token is None and (given := COMMAND_LINE.get()) is not None:
            return given
        if token is None and bootstrap is None:
            token = token_from_environment()
        if token is not None:
            return TokenCredentials(token, insecure)
    elif token is not None:
        raise InvalidRequest("both a token and a user or password were given", hint="choose one login")
    if bootstrap is None and (user := user or os.environ.get(USER_VARIABLE) or None) and password is None:
        password = password_from_environment()
    return None if user is None and password is None else Credentials(user, password, insecure)


def token_from_environment() -> TokenSource | None:
    """Return the source of tokens that the variables give. Raises InvalidRequest."""
    if (source := configured_source({})) is not None and os.environ.get(USER_VARIABLE):
        raise InvalidRequest(f"both {USER_VARIABLE} and the variables for a token are set", hint="unset one login")
    return source


def password_from_environment() -> str | None:
    """Return the password that the variables give. Raises InvalidRequest."""
    path = os.environ.get(FILE_VARIABLE)
    # A secret that was made from a file often keeps its line end.
    return os.environ.get(PASSWORD_VARIABLE, "").rstrip("\r\n") or (password_from_file(path) if path else None)


def password_from_file(path: str | os.PathLike[str]) -> str:
    """Return the one line of a file. Raises InvalidRequest."""
    try:
        return read_password(user_path(path))
    except TextInvalid as error:
        # Without the path, which may be the password itself by mistake.
        hint = "give the path of a file that holds only the password"
        raise InvalidRequest(f"the password file cannot be used: {error}", hint=hint) from None


def encode_password(password: object) -> bytes:
    """Raises InvalidRequest for a password that some protocol could not carry."""
    if isinstance(password, str) and not re.search("[\0\ud800-\udfff]", password):
        encoded = password.encode()
        if 0 < len(encoded) <= PASSWORD_BYTES_MAX:
            return encoded
    raise InvalidRequest("the password is not valid", hint=f"use text of 1 to {PASSWORD_BYTES_MAX} bytes, without NUL")
