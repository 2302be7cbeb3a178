"""Checks passwords for all listeners. A wrong password and an unknown user get the same work and the same answer."""

import hmac
import secrets
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from quorumlog.common.acls import RECOVERY_USER, USER_CHARACTERS_MAX
from quorumlog.node.api.authorization import Authorizer
from quorumlog.node.api.context import FIRST_ADMIN, FIRST_LOGIN, RECOVERY_LOGIN, RequestContext
from quorumlog.node.api.host import ApiHost
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.clock import Clock
from quorumlog.node.security.backoff import LoginBackoff
from quorumlog.node.security.password_checks import Check, Offload, PasswordChecks
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ChangeSecurity, ClusterCommand
from quorumlog.proto.scram import IMPORTED_HASHES, ITERATIONS, SALT_BYTES, hash_password

SYNC_SECONDS: Final = 0.5

Done = Callable[[RequestContext | pb.Error], None]


class Candidate(NamedTuple):
    """A user who tries to log in. An unknown one has a made-up credential, and no `login`."""

    name: str
    credential: pb.ScramCredential
    login: bytes
    previous: Candidate | None = None
    """The same user with its previous password, to try if this one does not match."""
    is_previous: bool = False


class Authenticator:
    """Checks password logins. Its callbacks may run inside the broker."""

    def __init__(self, host: ApiHost, access: Authorizer) -> None:
        self.offload: Offload = lambda work, done: done(work())
        """A server replaces it with one that hashes in a thread."""
        self.recovery: list[pb.ScramCredential] = []
        self.first_admin: list[pb.ScramCredential] = []
        self.clock: Clock | None = None
        """With it, the passwords of the node's files work before the node is in a cluster."""
        self._host = host
        self._access = access
        self._backoff = LoginBackoff()
        self._checks = PasswordChecks(lambda work, done: self.offload(work, done))  # noqa: PLW0108 # replaced later
        self._converting: set[str] = set()
        self._secret = secrets.token_bytes(32)

    def log_in(self, context: RequestContext, user: str, password: bytes, done: Done) -> None:
        """`done` gets the user's context, or why not. It may never be called if the caller has left."""

        def on_found(candidate: Candidate) -> None:
            previous = None if candidate.previous is None else candidate.previous.credential
            steps = partial(begin, candidate), partial(on_checked, candidate)
            if not self._checks.add(context.host, Check(password, candidate.credential, previous, *steps)):
                done(_throttled())

        def begin(candidate: Candidate) -> bool:
            if context.reservation.is_over:
                return False
            if (refusal := self._early_refusal(context, candidate)) is not None:
                done(refusal)
            return refusal is None

        def on_checked(candidate: Candidate, found: pb.ScramCredential | None) -> None:
            if candidate.previous is not None and found is candidate.previous.credential:
                candidate = candidate.previous
            self.conclude(context, candidate, found is not None, partial(on_concluded, candidate))

        def on_concluded(candidate: Candidate, result: RequestContext | pb.Error) -> None:
            if isinstance(result, pb.Error) or user in self._converting or not self._lacks_scram(candidate):
                done(result)
            else:
                self._add_scram(candidate, password, partial(done, result))

        self.look_up(user, "", on_found)

    def _early_refusal(self, context: RequestContext, candidate: Candidate) -> pb.Error | None:
        """The answer, if it is the same for any password. The time of a check would then give away its result."""
        if (clock := self._uninitialized_clock) is not None:
            return self._not_founded() if self._backoff.is_waiting(context.host, candidate.name, clock.now()) else None
        if (broker := self._broker_for(candidate)) is None:
            return _no_users_yet()
        return _throttled() if self._backoff.is_refused(context.host, candidate.name, broker.clock.now()) else None

    @property
    def _uninitialized_clock(self) -> Clock | None:
        """The clock, while the node is in no cluster and takes the passwords of its files."""
        return (
            self.clock
            if self._host.broker is None and self._access.login_required and not self._host.starting
            else None
        )

    def _broker_for(self, candidate: Candidate) -> Broker | None:
        """The broker, once it knows enough to judge this user."""
        broker = self._host.broker
        has_users = broker is not None and broker.catalogue.cluster_id and not self._access.behind
        return broker if has_users or candidate.login == RECOVERY_LOGIN else None

    def _is_kept(self, previous: Candidate) -> bool:
        if (broker := self._host.broker) is None:
            return False
        kept = self._access.state.kept_password(previous.name, broker.clock.wall_ms())
        return kept is not None and kept.login == previous.login

    def _lacks_scram(self, candidate: Candidate) -> bool:
        stored = self._access.state.users.get(candidate.name, pb.User()).credentials
        return candidate.credential.mechanism in IMPORTED_HASHES and list(stored) == [candidate.credential]

    def _add_scram(self, candidate: Candidate, password: bytes, done: Callable[[], None]) -> None:
        """Only a login shows the password of an imported user. If this fails, the next one tries again."""
        user = pb.User(name=candidate.name, credentials=[candidate.credential])

        def derive() -> bool:
            user.credentials.extend(hash_password(password))
            return True

        def store(_: bool) -> None:
            state = self._access.state
            broker = self._host.broker
            if broker is None or not self._lacks_scram(candidate):
                finish(None)
                return
            # The version makes it fail if another change, such as a new password, comes first.
            put = pb.SecuritySettings(enabled=state.enabled, users=[user])
            change = ChangeSecurity(version=state.version + 1, put=put)
            broker.cluster.submit(ClusterCommand(change_security=change), SYNC_SECONDS, finish)
            self._host.wake()

        def finish(_: Outcome | None) -> None:
            self._converting.discard(user.name)
            done()

        self._converting.add(user.name)
        self.offload(derive, store)

    def look_up(self, name: str, mechanism: str, done: Callable[[Candidate], None]) -> None:
        """Find a credential; any, if `mechanism` is empty. The user may just have been made through another node."""
        name = name[: USER_CHARACTERS_MAX + 1]

        async def find(broker: Broker) -> None:
            await broker.context.metadata.try_current(SYNC_SECONDS)
            done(self._candidate(name, mechanism))

        if (broker := self._host.broker) is None:
            done(self._candidate(name, mechanism))
        else:
            broker.context.tasks.spawn(find(broker))
            self._host.wake()

    def _candidate(self, name: str, mechanism: str) -> Candidate:
        state = self._access.state
        credentials = list(state.users.get(name, pb.User()).credentials)
        login = state.logins.get(name, b"")
        if name == RECOVERY_USER:
            credentials = self.recovery
            login = RECOVERY_LOGIN
        elif name == FIRST_ADMIN and self.first_admin and self._access.awaits_first_admin:
            credentials = self.first_admin
            login = FIRST_LOGIN
        for credential in credentials:
            if mechanism in ("", credential.mechanism):
                return Candidate(name, credential, login, self._previous(name, mechanism))
        # Like a real salt, it is the same on every node and every attempt.
        salt = hmac.digest(state.secret or self._secret, ascii((mechanism, name)).encode(), "sha256")[:SALT_BYTES]
        fake = pb.ScramCredential(mechanism=mechanism or "SCRAM-SHA-256", salt=salt, iterations=ITERATIONS)
        return Candidate(name, fake, b"")

    def _previous(self, name: str, mechanism: str) -> Candidate | None:
        if (previous := self._access.state.previous_passwords.get(name)) is not None:
            for credential in previous.credentials:
                if mechanism in ("", credential.mechanism):
                    return Candidate(name, credential, previous.login, is_previous=True)
        return None

    def conclude(self, context: RequestContext, candidate: Candidate, correct: bool, done: Done) -> None:
        """Tell the result of a check, later if there were failures before it."""
        access = self._access
        name = candidate.name
        if (clock := self._uninitialized_clock) is not None:
            done(self._conclude_uninitialized(context, candidate, correct, clock.now()))
            return
        if (broker := self._broker_for(candidate)) is None:
            done(_no_users_yet())
            return
        result: RequestContext | pb.Error = replace(context, principal=name, login=candidate.login)
        if not correct:
            # A name that no user has may be a password in the wrong field.
            access.audit.refusal(context, "login_failed", user=name if candidate.login else None)
            result = _wrong_login()
        elif candidate.is_previous:
            if self._is_kept(candidate):
                access.audit.refusal(replace(context, principal=name), "previous_password_used")  # for its rate limit
            else:  # not a guess: clients that retry the old password must not slow down those with the new one
                access.audit.refusal(context, "login_failed", user=name, reason="previous password")
                result = _wrong_login()
        elif candidate.login == RECOVERY_LOGIN:
            access.audit.record(context, "recovery_login")
        if isinstance(result, pb.Error) and candidate.login:
            context.reservation.account.failed_login = name
        now = broker.clock.now()
        if (delay := self._backoff.delay(context.host, name, correct, now)) is None:
            done(_throttled())
            return
        if isinstance(result, RequestContext):
            access.audit.login(result)
        if delay:
            broker.timers.at(now + delay, partial(done, result))
            self._host.wake()
        else:
            done(result)

    def _conclude_uninitialized(
        self, context: RequestContext, candidate: Candidate, correct: bool, now: float
    ) -> RequestContext | pb.Error:
        """A refusal is not final: this may be a wiped node, whose cluster knows the password."""
        # There are no timers yet that could hold a result back, so an attempt that comes too soon fails.
        if not self._backoff.is_waiting(context.host, candidate.name, now):
            self._backoff.delay(context.host, candidate.name, correct, now)
            if correct:
                return replace(context, principal=candidate.name, login=candidate.login)
        return self._not_founded()

    def _not_founded(self) -> pb.Error:
        message = f"node {self._host.node_id} belongs to no cluster yet, and has refused this user and password"
        hint = f"to initialize a cluster, log in as {FIRST_ADMIN} with the password in each node's admin_password_file"
        return make_error(pb.NOT_FOUNDED, message, hint=hint)


def _no_users_yet() -> pb.Error:
    return make_error(pb.NOT_YET_AVAILABLE, "this node has not loaded the users yet")


def _wrong_login() -> pb.Error:
    return make_error(pb.UNAUTHENTICATED, "wrong user name or password", hint="check both")


def _throttled() -> pb.Error:
    message = "too many login attempts from this address"
    hint = "stop any client that retries a wrong password"
    return make_error(pb.THROTTLED, message, hint=hint, retry_after_ms=1000)
