"""One connection to the cluster for each user, so that the cluster applies that user's ACLs and quotas."""

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from quorumlog import aio
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.timers import Checker
from quorumlog.errors import DeliveryFailed
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.proto.names import NAME_CHARACTERS_MAX
from quorumlog.records import UnresolvedMessage
from quorumlog.tools.bridges.rocketmq.announcing import Announcer
from quorumlog.tools.bridges.rocketmq.background import Background
from quorumlog.tools.bridges.rocketmq.logins import UsersFile, named_user, verify
from quorumlog.tools.bridges.rocketmq.messages import CHECKS_PROPERTY, to_message
from quorumlog.tools.bridges.rocketmq.sessions import Session
from quorumlog.tools.bridges.rocketmq.status import Refused
from quorumlog.tools.bridges.rocketmq.subscriptions import Subscriptions
from quorumlog.util.clock import monotonic, wall_ms, wall_seconds

DELIVERY_SECONDS: Final = 10.0
SESSIONS_MAX: Final = 10_000
CHECK_COUNTS_MAX: Final = 10_000

Login = tuple[str, str] | tuple[None, None]
"""User and password; None for the bridge's own login."""


def checker_name(topic: str) -> str:
    """One checker per topic, so that a bridge takes only the check-backs that its producers can answer."""
    return f"rocketmq.{topic}"[:NAME_CHARACTERS_MAX]


class Account:
    """A user's connection and RocketMQ clients."""

    def __init__(self, client: aio.Client) -> None:
        self.client = client
        self.cluster = client._cluster
        self.producer: aio.Producer = client.producer(delivery_timeout=DELIVERY_SECONDS)
        self._background = Background()
        self.subscriptions = Subscriptions(self.cluster, self._background)
        self._announcer = Announcer(self.cluster, self._background)
        self._sessions: dict[str, Session] = {}
        self._checkers: dict[str, Checker] = {}
        self._check_counts: OrderedDict[str, int] = OrderedDict()

    def session(self, client_id: str) -> Session:
        """Return a client's session, and record that the client is alive."""
        if (session := self._sessions.get(client_id)) is None:
            if len(self._sessions) >= SESSIONS_MAX:
                message = f"this user already has {SESSIONS_MAX} clients on the bridge"
                raise Refused(mq.TOO_MANY_REQUESTS, message, "reuse clients, or run more bridges")
            session = self._sessions[client_id] = Session(monotonic())
        session.heard_at = monotonic()
        return session

    def tick(self, now: float) -> None:
        """Renew leases and subscriptions, forget clients that have gone, and keep a checker for each produced topic."""
        self.subscriptions.forget_idle(now)
        self.producer._take_failed()  # each sender has been told
        self._sessions = {key: one for key, one in self._sessions.items() if one.commands or not one.is_silent(now)}
        for session in self._sessions.values():
            session.renew(now, self._background)
        self._announcer.tick(self._sessions.values(), now)
        topics = {topic for session in self._producers() for topic in session.topics}
        for topic in topics - self._checkers.keys():
            self._checkers[topic] = self.client.checker(checker_name(topic), partial(self._check, topic))
        for topic in self._checkers.keys() - topics:
            self._background.start(self._checkers.pop(topic).close())

    def _producers(self) -> list[Session]:
        now = monotonic()
        return [one for one in self._sessions.values() if one.is_producer and one.commands and not one.is_silent(now)]

    async def _check(self, topic: str, half: UnresolvedMessage) -> None:
        """Ask a producer that is known to have a checker, or else all. They answer with EndTransaction."""
        asked = [one for one in self._producers() if half.topic == topic and topic in one.topics]
        if able := [one for one in asked if one.sent_half_message]:
            asked = [self.cluster.rng.choice(able)]
        # Checkers give up at some count, so one that is too low after a restart does no harm.
        count = self._check_counts.pop(half.id, 0) + 1
        self._check_counts[half.id] = count
        if len(self._check_counts) > CHECK_COUNTS_MAX:
            self._check_counts.popitem(last=False)
        for session in asked:
            if session.commands is not None and not session.commands.full():  # otherwise the node asks again
                name = session.topics[topic]
                message = to_message(name, half.key, half.value or b"", half.headers, wall_ms(), half.id)
                message.properties[CHECKS_PROPERTY] = str(count)
                session.commands.put_nowait(mq.Command(check=mq.Command.Check(message=message, transaction=half.id)))

    async def close(self) -> None:
        """End its streams and disconnect. Leases stay, so that clients can settle them through another bridge."""
        for session in self._sessions.values():
            if session.commands is not None and not session.commands.full():
                session.commands.put_nowait(None)
        await self._background.close()
        with suppress(DeliveryFailed):  # none of these was acknowledged
            await self.client.close(timeout=0)


class Caller(NamedTuple):
    """Who makes a call, and by when it needs the answer."""

    account: Account
    session: Session
    deadline: Deadline


class Accounts:
    """Without a users file, all clients share the bridge's own login."""

    def __init__(self, connect: Callable[..., Awaitable[aio.Client]], users: UsersFile | None) -> None:
        self._connect = connect
        self._users = users
        self._open: dict[Login, Account] = {}
        self._opening: dict[Login, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def caller(self, headers: Mapping[str, str], deadline: Deadline) -> Caller:
        """Authenticate a call."""
        login: Login = (None, None)
        if self._users is not None:
            passwords = self._users.passwords
            user = verify(
                passwords, headers.get("authorization", ""), headers.get("x-mq-date-time", ""), wall_seconds()
            )
            login = user, passwords[user]
        account = self._open.get(login) or await self.open(login, deadline)
        return Caller(account, account.session(headers.get("x-mq-client-id", "")), deadline)

    def claimed_user(self, headers: Mapping[str, str]) -> str:
        """The user to log for a failed call, or ""."""
        return "" if self._users is None else named_user(self._users.passwords, headers.get("authorization", ""))

    async def open(self, login: Login, deadline: Deadline) -> Account:
        """Log in to the cluster, unless that is done."""
        async with self._opening[login]:
            if login not in self._open:
                client = await self._connect(user=login[0], password=login[1], timeout=deadline.left())
                self._open[login] = Account(client)
            return self._open[login]

    async def tick(self) -> None:
        """Do the periodic work of all accounts. Call about once a second."""
        if self._users is not None:
            self._users.reload()
            for login in self._open.keys() - self._users.passwords.items():
                await self._open.pop(login).close()
        for account in self._open.values():
            account.tick(monotonic())

    async def close(self) -> None:
        while self._open:
            await self._open.popitem()[1].close()
