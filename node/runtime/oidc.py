"""The IO behind token logins: fetches and saves the provider's keys, and verifies tokens in a thread."""

import asyncio
import json
import logging
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from quorumlog.common.acls import WILDCARD
from quorumlog.common.findings import finding
from quorumlog.common.oidc.formats import unverified_claims
from quorumlog.common.oidc.provider import TIMEOUT_SECONDS, Provider, read_keys
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.tokens.logins import RefusedToken, token_refusal
from quorumlog.node.clock import Clock
from quorumlog.node.config.issuers import Issuer
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.containment import Containment, RequestOwner
from quorumlog.node.errors import NodeError
from quorumlog.node.runtime.workers import ThreadPool
from quorumlog.node.security.key_ring import TRUST_SECONDS, KeyRing
from quorumlog.node.security.principals import Token
from quorumlog.node.security.tokens import (
    ALGORITHMS,
    KeyUnknown,
    TokenExpired,
    TokenInvalid,
    refused_principal,
    signing_keys,
    verify,
)
from quorumlog.node.storage.datadir.files import DataFolder
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

log = logging.getLogger(__name__)

TICK_SECONDS: Final = 0.5
"""An idle stream outlasts its token by at most this."""
ABSENT_MAX: Final = 32

Done = Callable[[Token | RefusedToken], None]
Contain = Callable[[Callable[[], None], Callable[[], None]], None]


class OidcVerifier:
    """The `TokenVerifier` of a node with issuers. A token is checked only with the keys of the issuer that it names."""

    def __init__(self, config: NodeConfig, api: ClientApi, clock: Clock) -> None:
        self.clock = clock
        self._api = api
        self._before_joining = Containment()
        self._before_joining.contained = (Exception,)
        # A thread of its own, so that neither a slow provider nor a flood of passwords delays a renewal.
        self._verifying = ThreadPool(1, "oidc-tokens")
        self._issuers = {
            one.issuer: _IssuerVerifier(config, one, clock, self._verifying, self._contain) for one in config.issuers
        }
        self.key_rings = {one.prefix: self._issuers[one.issuer].ring for one in config.issuers}
        api.tokens.enable(self)

    async def run(self) -> None:
        """Start it once the data folder is locked. Runs until cancelled."""
        try:
            while True:
                for issuer in self._issuers.values():
                    self._contain(issuer.tick, issuer.give_up)
                self._contain(self._api.tokens.tick)
                await asyncio.sleep(TICK_SECONDS)
        finally:
            self._verifying.shutdown(wait=False)
            for issuer in self._issuers.values():
                issuer.close()

    def _contain(self, work: Callable[[], None], drop: Callable[[], None] = lambda: None) -> None:
        """If `run` ended, no token would be verified again, and no idle stream would end with its token."""
        if (broker := self._api.host.broker) is None:
            self._before_joining.run(RequestOwner("single sign-on", drop), work)
        else:
            broker.context.supervisor.part("single sign-on", drop=drop).run(work)

    def verify(self, text: str, done: Done) -> None:
        """See Verifier."""
        if not isinstance(named := unverified_claims(text).get("iss"), str):
            next(iter(self._issuers.values())).verify(text, done)  # any of them can say what is wrong with it
        elif named in self._issuers:
            self._issuers[named].verify(text, done)
        else:
            known = " or ".join(map(repr, self._issuers))
            done(RefusedToken(token_refusal(f"its issuer is {named!r:.150}, not {known}")))

    def findings(self) -> Iterator[pb.Finding]:
        """Findings about all identity providers, for `doctor`."""
        for issuer in self._issuers.values():
            yield from issuer.findings()
        state = self._api.access.state
        if not self._api.access.enabled:
            message = "permissions are off, so whoever can connect or get a token may do everything"
            yield finding(
                pb.WARNING, "OIDC_PERMISSIONS_OFF", "single sign-on", message, "run quorumlog acl enable --admin NAME"
            )
        elif any(not acl.deny for acl in state.policy.by_principal.get(WILDCARD, ())):
            message = "the ACLs for * also apply to everyone who can get a token from the provider"
            yield finding(
                pb.WARNING,
                "OIDC_WILDCARD_ACLS",
                "single sign-on",
                message,
                "grant them to users or groups instead: see quorumlog acl list '*'",
            )


class _IssuerVerifier:
    """Follows one issuer's keys. Only a token with an unknown key waits for the provider."""

    def __init__(
        self, config: NodeConfig, issuer: Issuer, clock: Clock, verifying: ThreadPool, contain: Contain
    ) -> None:
        self._contain = contain
        self.clock = clock
        self._config = config
        self._issuer = issuer
        self.ring = KeyRing(clock, config.oidc_keys_refresh_seconds)
        self._files = DataFolder(config.data)
        self._saved_as = f"{issuer.prefix}-keys.json"
        self._verifying = verifying
        self._fetching = ThreadPool(1, f"{issuer.prefix}-keys")
        self._running = False
        self._fetch_began: float | None = None
        self._waiting: list[Callable[[], None]] = []
        self._absent: deque[str | None] = deque(maxlen=ABSENT_MAX)
        """Key ids that the last fetch was started for, and did not find."""

    def tick(self) -> None:
        if not self._running:
            self._running = True
            self._load()
        self.ring.drop_stale()
        if self._fetch_began is None:
            if self.ring.fetch_is_due:
                self._fetch()
        elif self.clock.now() - self._fetch_began > TIMEOUT_SECONDS:
            self._conclude(self.ring.failure or f"{self._issuer.issuer} does not answer in time")

    def give_up(self) -> None:
        """Treat an exception like a failed fetch, which answers the logins that wait for keys."""
        self._conclude("the node has had an internal error")

    def close(self) -> None:
        self._fetching.shutdown(wait=False)

    def verify(self, text: str, done: Done, *, searched: bool = False) -> None:
        """See Verifier. `searched`: the keys were just fetched because of this token."""
        keys = self.ring.keys

        def finished(token: Token, error: BaseException | None) -> None:
            if keys != self.ring.keys:
                self.verify(text, done, searched=searched)
            elif isinstance(error, KeyUnknown):
                self._on_unknown_key(error, text, done, searched)
            elif error is not None:
                done(RefusedToken(_refusal(error), refused_principal(error, self._issuer)))
            else:
                done(token)

        self._verifying.run(partial(verify, text, keys, self._issuer, self._config.oidc_clock_skew_seconds), finished)

    def _on_unknown_key(self, error: KeyUnknown, text: str, done: Done, searched: bool) -> None:
        ring = self.ring
        if not searched and self._fetch_began is not None and not ring.failure:
            self._waiting.append(partial(self.verify, text, done))  # that fetch may have begun before the key existed
        elif not searched and self._running and self._fetch_began is None and ring.may_search():
            self._waiting.append(partial(self.verify, text, done, searched=True))
            self._fetch()
        elif error.key_id in ring.withdrawn and not ring.failure:  # only after a search: a key can come back
            done(RefusedToken(_refusal(TokenExpired("the provider has withdrawn its key"))))
        elif not ring.failure and (searched or error.key_id in self._absent):
            self._absent.append(error.key_id)
            done(RefusedToken(_refusal(error)))
        else:
            why = ring.failure or "the provider's keys will be fetched again within seconds"
            message = f"node {self._config.node_id} does not have the token's key {error.key_id!r:.80}: {why}"
            hint = "try again; if this lasts, run quorumlog doctor"
            done(RefusedToken(make_error(pb.NOT_YET_AVAILABLE, message, hint=hint)))

    def _fetch(self) -> None:
        def finished(published: list[Any], error: BaseException | None) -> None:
            self._contain(partial(self._on_fetched, published, error), self.give_up)

        self._fetch_began = self.clock.now()
        self._fetching.run(partial(_published_keys, self._issuer), finished)

    def _on_fetched(self, published: list[Any], error: BaseException | None) -> None:
        ring = self.ring
        self._fetch_began = None
        if error is not None:
            self._conclude(str(error) or repr(error))
            return
        before = ring.keys
        ring.update(signing_keys(published))
        if ring.keys != before or ring.failure:
            log.info("the signing keys of %s are %.500r", self._issuer.issuer, [key.key_id for key in ring.keys])
        self._absent.clear()
        self._save(published)
        self._conclude("" if ring.keys else f"the provider publishes no key for {', '.join(ALGORITHMS)}")

    def _conclude(self, failure: str) -> None:
        if failure and failure != self.ring.failure:
            log.warning("cannot get the keys of %s: %s", self._issuer.issuer, failure)
        self.ring.on_fetched(failure)
        waiting, self._waiting = self._waiting, []
        for retry in waiting:
            retry()

    def _save(self, published: list[Any]) -> None:
        def finished(_: None, error: BaseException | None) -> None:
            if error is not None:
                log.warning("cannot save the identity provider's keys: %s", error)

        saved = {
            "issuer": self._issuer.issuer,
            "fetched_ms": self.clock.wall_ms(),
            "keys": published,
            "withdrawn": list(self.ring.withdrawn),
        }
        self._fetching.run(lambda: self._files.replace(self._saved_as, json.dumps(saved).encode()), finished)

    def _load(self) -> None:
        try:
            saved = json.loads(self._files.read(self._saved_as) or b"{}")
        except (NodeError, ValueError) as error:
            log.warning("ignoring the saved keys in %s: %s", self._saved_as, error)
            return
        match saved:
            case {"issuer": self._issuer.issuer, "fetched_ms": int(at), "keys": [*keys], "withdrawn": [*ids]}:
                self.ring.update(signing_keys(keys), abs(self.clock.wall_ms() - at) / 1000)
                self.ring.withdrawn.extend(ids)

    def findings(self) -> Iterator[pb.Finding]:
        """Findings about this identity provider, for `doctor`."""
        ring = self.ring
        if ring.failure:
            effect = "it refuses all tokens"
            if ring.keys:
                effect = f"known keys work for {ring.seconds_left / 3600:.0f} more of {TRUST_SECONDS // 3600} hours"
            yield finding(
                pb.WARNING if ring.keys else pb.PROBLEM,
                "OIDC_KEYS_UNAVAILABLE",
                self._config.node_id,
                f"it cannot get the keys of provider {self._issuer.issuer}, and {effect}: {ring.failure}",
                "check the provider, the network to it, its URL and CA; on HTTP 401 or 403, its bearer_token_file",
            )


def _published_keys(issuer: Issuer) -> list[Any]:
    if issuer.keys_file is not None:
        return read_keys(issuer.keys_file)
    return Provider(issuer.issuer, issuer.ca_file, issuer.discovery_url, issuer.bearer_token_file).keys()


def _refusal(error: BaseException) -> pb.Error:
    if isinstance(error, TokenExpired):
        return make_error(pb.TOKEN_EXPIRED, f"the token was refused: {error}")
    if isinstance(error, TokenInvalid):
        return token_refusal(str(error))
    log.error("internal error while verifying a token", exc_info=error)
    return token_refusal("it cannot be verified")
