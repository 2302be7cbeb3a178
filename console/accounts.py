"""A client of the cluster for each user who has the console open."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from typing import Final

from quorumlog.aio.client import Client
from quorumlog.aio.cluster import METADATA_SECONDS, ask_nodes
from quorumlog.aio.managing.security import Step, refused_in, who_am_i_request
from quorumlog.aio.producer import Producer
from quorumlog.aio.queueing.shared_letters import SharedLetters
from quorumlog.aio.rpc.channels import Connection
from quorumlog.common.acls import WILDCARD, Acl, acl_to_wire, denied
from quorumlog.console.auth.logins import AnyLogin, Login
from quorumlog.console.auth.rights import COMMON_NEEDS, DESCRIBE_CLUSTER, steps_of
from quorumlog.console.errors import HttpError
from quorumlog.console.figures.queue_rates import QueueRates
from quorumlog.console.monitor import ConnectionRates, Monitor
from quorumlog.console.schema_checker import RememberingChecker
from quorumlog.console.visitors import VISITOR, dialing_of
from quorumlog.errors import AuthenticationFailed, NotAuthorized, QuorumlogError, from_wire
from quorumlog.node.console.options import Options
from quorumlog.node.security.backoff import LoginBackoff
from quorumlog.node.security.visitors import Origin
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.registry.formats.checker import Checker
from quorumlog.tools.registry.log import LocalCopy
from quorumlog.tools.registry.store import Registry
from quorumlog.util.clock import monotonic

CLIENT_ID: Final = "quorumlog-console"
TIMEOUT: Final = 15.0
"""The timeout in seconds of each call to the cluster."""
IDLE_SECONDS: Final = 300.0
IDLE_ACCOUNTS_MAX: Final = 16
PENDING_LOGINS_MAX: Final = 32
REFUSED_LOGINS_MAX: Final = 1024
PRODUCERS_MAX: Final = 32


def _login_required() -> HttpError:
    return HttpError(401, "UNAUTHENTICATED", "a login is required", "use curl -u USER; see quorumlog user create")


def _may_not_describe(user: str) -> NotAuthorized:
    needed = acl_to_wire(Acl(user, "describe", "cluster"))
    error = from_wire(
        denied("cluster", pb.Denial(principal=user, operation="describe", resource=WILDCARD, add=[needed]))
    )
    assert isinstance(error, NotAuthorized)
    return error


class Account:
    """Every call of `client` carries the user's login. Nothing that it learns is shared with other users,
    except the copy of the schema registry, for which `schemas.read` checks the permission each time.
    """

    def __init__(self, options: Options, login: AnyLogin | None, checker: Checker, schemas: LocalCopy) -> None:
        credentials = None if login is None else login.credentials
        self.client = Client(options.bootstrap, CLIENT_ID, tls=options.tls, login=credentials)
        self.cluster = self.client._cluster
        self.cluster.pool.dialing = dialing_of(options)
        self.monitor = Monitor(self.cluster)
        self.rates = QueueRates(self.client.activity, TIMEOUT)
        self.letters = SharedLetters(self.cluster)
        self.searching = asyncio.Lock()
        self.registry_url = options.schema_registry_url
        self.schemas = Registry(self.client, checker, copy=schemas, timeout=TIMEOUT)
        self.traffic = ConnectionRates()
        self.verified = False
        self.user: str | None = None
        self.display_name = ""
        self.groups: list[str] = []
        self.login_id = ""
        """Changes if the login ends, even if the same name and password become valid again."""
        self.refused: set[Step] = set()
        """Those of `COMMON_NEEDS` that the user lacks."""
        self.requests = 0
        self.used_at = monotonic()
        self._login = login
        self._connecting = asyncio.Lock()
        self._producers: dict[Origin | None, Producer] = {}

    async def producer(self) -> Producer:
        """One for all requests of a visitor: each producer takes an id, and its streams name one address."""
        visitor = VISITOR.get()
        while visitor not in self._producers and len(self._producers) >= PRODUCERS_MAX:
            with suppress(QuorumlogError):  # a failed send, which its request has reported
                await self._producers.pop(next(iter(self._producers))).close()
        known = self._producers.pop(visitor, None)  # the most recently used comes last
        self._producers[visitor] = known or self.client.producer(delivery_timeout=TIMEOUT, buffer_memory=16 << 20)
        return self._producers[visitor]

    async def verify(self) -> None:
        """Have the node check the login. Other calls ignore a password while the cluster has no users."""
        try:
            answer = await self._who_am_i(steps_of(COMMON_NEEDS))
        except AuthenticationFailed:
            self.verified = False
            raise
        self.user = None if self._login is None else answer.principal
        self.display_name = answer.display_name
        self.groups = list(answer.groups)
        self.login_id = answer.login_id
        self.refused = refused_in(answer)
        self.monitor.permit(_may_not_describe(answer.principal) if DESCRIBE_CLUSTER in self.refused else None)
        if (self._login is None and answer.enabled) or (
            isinstance(self._login, Login) and self.user != self._login.user
        ):
            raise _login_required()
        async with self._connecting:
            if not self.verified:
                await self.client.connect(timeout=TIMEOUT)
                self.verified = True

    async def is_node_stale(self) -> bool:
        """Whether the node that serves the console says that it is cut off or catching up."""
        with suppress(QuorumlogError):
            return (await self.cluster.ask(self.cluster.bootstrap[0], ask_nodes, METADATA_SECONDS)).stale
        return False

    async def refused_of(self, steps: Collection[Step]) -> set[Step]:
        """Those that the user may not take. Only the console's own node is asked, so no other can delay a page."""
        return refused_in(await self._who_am_i(steps))

    async def _who_am_i(self, steps: Collection[Step]) -> pb.WhoAmIResponse:
        async def call(to: Connection, seconds: float) -> pb.WhoAmIResponse:
            return await to.security.WhoAmI(who_am_i_request(steps), timeout=seconds)

        try:
            return await self.cluster.ask(self.cluster.bootstrap[0], call, TIMEOUT)
        except QuorumlogError as error:
            if error.code != "TOKEN_EXPIRED":
                raise
        return await self.cluster.ask(self.cluster.bootstrap[0], call, TIMEOUT)  # renews the token, or fails for good


class Accounts:
    """Keeps the clients open between requests."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._accounts: dict[AnyLogin | None, Account] = {}
        self._checker = RememberingChecker()
        self._schemas = LocalCopy()
        self._backoff = LoginBackoff()
        self._refused: deque[int] = deque(maxlen=REFUSED_LOGINS_MAX)
        """Hashes of logins. Repeating one is no new guess; the node slows it down, unless it is a previous password."""

    @asynccontextmanager
    async def use(self, login: AnyLogin | None, typed_at: str | None) -> AsyncIterator[Account]:
        """Give a verified account. `typed_at` is the caller's address, unless the login comes from a session."""
        if login is None and self._options.tls is not None:
            raise _login_required()  # or the visitor would act with the node's certificate
        known = login in self._accounts or hash(login) in self._refused
        delay: float | None = 0.0
        if login is not None and typed_at is not None:
            # The node does not slow down an open client, so a quick answer would give away a correct guess.
            if isinstance(login, Login):
                delay = self._backoff.delay(typed_at, login.user[:256], known, monotonic())
            if sum(not one.verified for one in self._accounts.values()) >= PENDING_LOGINS_MAX:
                delay = None
        if delay is None:
            raise HttpError(429, "THROTTLED", "too many login attempts", "wait a few seconds")
        account = self._accounts.get(login) or Account(self._options, login, self._checker, self._schemas)
        self._accounts[login] = account
        account.requests += 1
        try:
            await asyncio.sleep(delay)
            await account.verify()
            yield account
        except AuthenticationFailed:
            if hash(login) not in self._refused:
                self._refused.append(hash(login))
            raise
        finally:
            account.requests -= 1
            account.used_at = monotonic()
            await self._close_unused()

    async def close_idle(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(IDLE_SECONDS / 10)
            await self._close_unused()

    async def _close_unused(self) -> None:
        idle = {login: one for login, one in self._accounts.items() if not one.requests}
        recent = [one for one in idle.values() if one.verified and monotonic() - one.used_at < IDLE_SECONDS]
        kept = sorted(recent, key=lambda one: one.used_at)[-IDLE_ACCOUNTS_MAX:]
        for account in [self._accounts.pop(login) for login, one in idle.items() if one not in kept]:
            with suppress(QuorumlogError):  # a failed send, which its request has reported
                await account.client.close(timeout=0)
