"""Single sign-on for browsers: the authorization code flow with PKCE. Tokens stay in this process."""

import asyncio
import hashlib
import logging
import re
import secrets
import threading
from base64 import urlsafe_b64encode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from quorumlog.aio.token_sources import no_token
from quorumlog.common.oidc.provider import Provider, ProviderFailed, ProviderRefused
from quorumlog.common.text import TextInvalid, read_password
from quorumlog.console.auth.logins import BearerLogin
from quorumlog.console.errors import HttpError
from quorumlog.node.config.issuers import Issuer
from quorumlog.node.console.options import CALLBACK_PATH, SignOnOptions
from quorumlog.node.security.tokens import TokenInvalid, signing_keys, verified_claims
from quorumlog.util.clock import monotonic

log = logging.getLogger(__name__)

ATTEMPT_SECONDS: Final = 600
ATTEMPTS_MAX: Final = 10_000
DISCOVERY_SECONDS: Final = 60.0
_LOCAL_PATH: Final = re.compile(r"/(?![/\\]|login/)[!-~]{0,1000}")


class _Attempt(NamedTuple):
    nonce: str
    code_verifier: str
    next_path: str
    expires_at: float


class SignOn:
    """Runs the sign-on flow. Its methods raise HttpError."""

    def __init__(self, options: SignOnOptions) -> None:
        self.url = options["url"]
        self._issuer = options["issuer"]
        self._options = options
        ca_file = Path(options["ca_file"]) if options["ca_file"] else None
        self._new_provider = partial(Provider, self._issuer, ca_file, options["discovery_url"])
        self._known = self._new_provider(), monotonic()
        self._attempts: dict[str, _Attempt] = {}
        """The pending logins, by their OAuth `state`."""

    @property
    def _provider(self) -> Provider:
        """Kept for a while, so that anonymous visitors cause few requests to it."""
        if monotonic() - self._known[1] > DISCOVERY_SECONDS:
            self._known = self._new_provider(), monotonic()
        return self._known[0]

    async def begin(self, next_path: str) -> tuple[str, str]:
        """Return where to send the browser, and the `state` that it must bring back in a cookie."""
        with _explaining():
            endpoint = await asyncio.to_thread(self._provider.endpoint, "authorization_endpoint")
        state, nonce, verifier = (secrets.token_urlsafe(32) for _ in range(3))
        if len(self._attempts) >= ATTEMPTS_MAX:
            del self._attempts[next(iter(self._attempts))]
        next_path = next_path if _LOCAL_PATH.fullmatch(next_path) else "/"
        self._attempts[state] = _Attempt(nonce, verifier, next_path, monotonic() + ATTEMPT_SECONDS)
        query = {
            "response_type": "code",
            "client_id": self._options["client_id"],
            "redirect_uri": self.url + CALLBACK_PATH,
            "scope": " ".join(dict.fromkeys(["openid", *self._options["scopes"]])),
            "audience": self._options["audience"],
            "state": state,
            "nonce": nonce,
            "code_challenge": urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).decode().rstrip("="),
            "code_challenge_method": "S256",
        }
        return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}", state

    async def finish(self, query: Mapping[str, str], cookie: str) -> tuple[BearerLogin, str]:
        """Take the provider's answer. Returns a login that the node has yet to check, and the page to go to."""
        attempt = self._attempts.pop(cookie, None) if query.get("state") == cookie else None
        if attempt is None or monotonic() >= attempt.expires_at:
            hint = "try again; a load balancer must keep a browser on one node"
            raise _failed("it is too old, was used already, or began in another browser or on another node", hint)
        if query.get("iss", self._issuer) != self._issuer:
            raise _failed("the answer comes from another issuer")
        if "code" not in query:
            raise _failed(f"the provider says {query.get('error_description') or query.get('error')!r:.200}")
        with _explaining():
            granted = await asyncio.to_thread(self._redeem, query["code"], attempt)
        return BearerLogin(granted["access_token"], _Refresh(self, granted.get("refresh_token"))), attempt.next_path

    def _redeem(self, code: str, attempt: _Attempt) -> dict[str, Any]:
        granted = self.grant(
            "authorization_code", code=code, code_verifier=attempt.code_verifier, redirect_uri=self.url + CALLBACK_PATH
        )
        client_id = self._options["client_id"]
        skew = self._options["clock_skew_seconds"]
        keys = signing_keys(self._provider.keys())
        claims, _ = verified_claims(str(granted.get("id_token")), keys, Issuer(self._issuer, (client_id,)), skew)
        if claims.get("nonce") != attempt.nonce or claims.get("azp", client_id) != client_id:
            raise TokenInvalid("it belongs to another login (nonce or azp)")
        return granted

    def grant(self, kind: str, **form: str) -> dict[str, Any]:
        """Ask for tokens, and block meanwhile. Raises ProviderFailed."""
        try:
            secret = read_password(Path(path)) if (path := self._options["secret_file"]) else None
        except TextInvalid as error:
            raise ProviderFailed(f"console_oidc_client_secret_file cannot be used: {error}") from None
        return self._provider.grant(self._options["client_id"], secret, {"grant_type": kind, **form})


class _Refresh:
    """The source of a session's later access tokens. It runs in a thread."""

    def __init__(self, sign_on: SignOn, refresh_token: str | None) -> None:
        self._sign_on = sign_on
        self._refresh_token = refresh_token
        self._lock = threading.Lock()  # a provider may revoke a refresh token that is used twice

    def __call__(self) -> str:
        with self._lock:
            if self._refresh_token:
                try:
                    granted = self._sign_on.grant("refresh_token", refresh_token=self._refresh_token)
                except ProviderRefused:
                    self._refresh_token = None
                except ProviderFailed as error:
                    raise no_token(str(error), "log in again, or use a password") from None
                else:
                    self._refresh_token = granted.get("refresh_token") or self._refresh_token
                    return str(granted["access_token"])
        raise no_token("the session at the identity provider has ended", "log in again")


@contextmanager
def _explaining() -> Iterator[None]:
    try:
        yield
    except (ProviderFailed, TokenInvalid) as error:
        why = f"the ID token was refused: {error}" if isinstance(error, TokenInvalid) else str(error)
        log.error("single sign-on has failed: %s", why)
        raise _failed(why) from None


def _failed(why: str, hint: str = "try again, or use a password") -> HttpError:
    return HttpError(401, "UNAUTHENTICATED", f"single sign-on has failed: {why}", hint)
