"""The operations on users and ACLs. They follow the rules of `ClientApi`, and work on any node."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumlog.node.api.client_api import ClientApi, Reply
from quorumlog.node.api.context import RECOVERY_LOGIN, RequestContext
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.security.decisions import decide, for_recovery, new_feature
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import acl_from_wire
from quorumlog.proto.internal_pb2 import ChangeSecurity, ClusterCommand

TIMEOUT_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True)
class SecurityApi:
    """A change is authorized and decided on this node, and applies only if no other change came first."""

    api: ClientApi

    def who_am_i(self, context: RequestContext, request: pb.WhoAmIRequest, reply: Reply[pb.WhoAmIResponse]) -> None:
        """The caller's name, and whether permissions are on."""
        self.api.require_level(context, "who_am_i", FeatureLevel.BASE, "")
        reply(pb.WhoAmIResponse(principal=context.principal or "", enabled=self.api.access.enabled))

    def describe(
        self, context: RequestContext, request: pb.DescribeSecurityRequest, reply: Reply[pb.DescribeSecurityResponse]
    ) -> None:
        """All users and ACLs."""

        def answer(broker: Broker) -> None:
            if request.with_credentials:
                self.api.access.check(context, "export_credentials")
            settings = broker.catalogue.security.settings()
            for user in () if request.with_credentials else settings.users:
                for credential in user.credentials:
                    credential.salt = credential.stored_key = credential.server_key = b""
            reply(pb.DescribeSecurityResponse(state=settings))

        self.api.when_current(
            context, "describe_security", answer, lambda error: reply(pb.DescribeSecurityResponse(error=error))
        )

    def alter(
        self, context: RequestContext, request: pb.AlterSecurityRequest, reply: Reply[pb.AlterSecurityResponse]
    ) -> None:
        """Change users, ACLs and the switch, all or nothing."""
        own = [user for user in request.update_users if user.name == context.principal and context.login]
        own_password = bool(own) and request == pb.AlterSecurityRequest(update_users=own)

        def fail(error: pb.Error) -> None:
            reply(pb.AlterSecurityResponse(error=error))

        def attempt(broker: Broker) -> None:
            if not own_password:
                self.api.access.check(context, "alter_security")
            state = broker.catalogue.security
            wanted = for_recovery(state, request) if context.login == RECOVERY_LOGIN else request
            too_old = broker.catalogue.require(FeatureLevel.SECURITY, "a user or an ACL")
            if feature := new_feature(request):
                too_old = broker.catalogue.require(FeatureLevel.RELEASE_0_3, feature)
            change = too_old or decide(state, wanted, certificates=broker.config.takes_client_certificates)
            if isinstance(change, pb.Error):
                fail(change)
            elif change.version == state.version:
                reply(pb.AlterSecurityResponse())
            else:
                change.secret = b"" if state.secret else secrets.token_bytes(32)
                command = ClusterCommand(change_security=change)
                broker.cluster.submit(command, TIMEOUT_SECONDS, partial(on_outcome, broker, change))

        def on_outcome(broker: Broker, change: ChangeSecurity, outcome: Outcome) -> None:
            if not isinstance(outcome, pb.Error):
                self._audit(context, "security_changed", change)
                _make_durable(broker, lambda _: reply(pb.AlterSecurityResponse(changed=True)))
            elif outcome.code == pb.INVALID_REQUEST:  # another change came first
                self.api.when_current(context, "change_password", attempt, fail)
            else:
                self._audit(context, "security_change_unconfirmed", change)
                fail(outcome)

        self.api.when_current(context, "change_password", attempt, fail)

    def _audit(self, context: RequestContext, event: str, change: ChangeSecurity) -> None:
        details = {
            "passwords_set": [user.name for user in change.put.users],
            "users_deleted": list(change.remove_users),
            "acls_added": [acl_from_wire(acl)._asdict() for acl in change.put.acls],
            "acls_removed": [acl_from_wire(acl)._asdict() for acl in change.remove_acls],
        }
        changed = {key: value for key, value in details.items() if value}
        self.api.access.audit.record(context, event, enabled=change.put.enabled, **changed)


def _make_durable(broker: Broker, done: Reply[bool]) -> None:
    """Append a command without effect, then catch up.

    A replica stores its commit index only along with an entry. After a crash it would otherwise serve without the
    last change, which may be the one that turned permissions on, until `__cluster` has a leader again.
    """
    command = ClusterCommand(change_security=ChangeSecurity())
    broker.cluster.submit(command, TIMEOUT_SECONDS, lambda _: broker.cluster.catch_up(done))
