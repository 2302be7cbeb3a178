"""The operations on users and ACLs. They follow the rules of `ClientApi`, and work on any node."""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from quorumlog.common.acls import WILDCARD, AmqpResource, acl_from_wire
from quorumlog.common.amqp.grants import as_dict, by_key
from quorumlog.node.amqp.leavers_routes import routes_after, suspended_by
from quorumlog.node.api.client_api import ClientApi, Reply
from quorumlog.node.api.context import RECOVERY_LOGIN, RequestContext, RequestRejected
from quorumlog.node.api.revocations import first_warnings, revocation_warnings
from quorumlog.node.api.tokens.leavers import LeaverWarnings
from quorumlog.node.broker.broker import Broker
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.security.decisions import (
    decide,
    for_recovery,
    rights_of,
)
from quorumlog.node.security.rotation import salts_of
from quorumlog.node.security.scram_changes import plan_change
from quorumlog.node.util.tasks import Refused, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ChangeScram, ChangeSecurity, SecurityRequest

QUESTIONS_MAX: Final = 64
ROUTES_SHOWN_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class SecurityApi:
    """A change is authorized on this node, and again if the caller's rights change before its turn."""

    api: ClientApi

    def who_am_i(self, context: RequestContext, request: pb.WhoAmIRequest, reply: Reply[pb.WhoAmIResponse]) -> None:
        """The caller's name, whether permissions are on, and which of the request's steps it may not take."""
        self.api.admit_with_metadata(context, "who_am_i")
        if len(request.questions) > QUESTIONS_MAX:
            message = f"a request has at most {QUESTIONS_MAX} questions"
            raise RequestRejected(make_error(pb.INVALID_REQUEST, message, hint="ask in several requests"))
        response = pb.WhoAmIResponse(principal=context.principal or "", enabled=self.api.access.enabled)
        response.certificate_required = not self.api.access.allow_anonymous
        response.login_required = self.api.access.login_required
        response.login_id = self.api.login_ids.of(context)
        response.refused.extend(one for one in request.questions if not self._permits(context, one))
        if context.token is not None:
            response.groups.extend(sorted(context.groups))
            response.expires_ms = context.token.token.expires_ms
            response.display_name = context.token.token.display_name
        policy = self.api.access.state.policy
        for name in policy.names(context.principal or ""):
            if name in policy.rabbitmq.tags:
                response.tags.user = response.principal
                response.tags.tags.extend([tag for tag in policy.rabbitmq.tags[name] if tag not in response.tags.tags])
        reply(response)

    def _permits(self, context: RequestContext, question: pb.PermissionQuestion) -> bool:
        if not question.name:
            return self.api.access.allows_on_some_name(context, question.operation)
        # The name may be that of an AMQP queue, which RabbitMQ's patterns cover.
        return self.api.access.allows(context, question.operation, AmqpResource(question.name))

    def renew_login(
        self, context: RequestContext, request: pb.RenewLoginRequest, reply: Reply[pb.WhoAmIResponse]
    ) -> None:
        """Only answers. The listener knows the connection's calls, and has renewed them."""
        self.api.admit(context, "renew_login")
        if context.token is None:
            hint = "send the new token as 'authorization: Bearer TOKEN'"
            raise RequestRejected(make_error(pb.INVALID_REQUEST, "only a login by token can be renewed", hint=hint))
        self.who_am_i(context, pb.WhoAmIRequest(), reply)

    def describe(
        self, context: RequestContext, request: pb.DescribeSecurityRequest, reply: Reply[pb.DescribeSecurityResponse]
    ) -> None:
        """All users and ACLs, the salts or routes of one user, or what a change would suspend."""

        async def answer_salts(broker: Broker) -> pb.DescribeSecurityResponse:
            access = self.api.access
            own = request.salts_of == context.principal and context.login
            if not (own or access.allows(context, "alter_security")):
                raise Refused(access.denial(context, "alter_security", WILDCARD))
            return pb.DescribeSecurityResponse(state=salts_of(broker.catalogue.security, request.salts_of))

        async def answer(broker: Broker) -> pb.DescribeSecurityResponse:
            if request.routes_of:
                return _routes_of(broker, request.routes_of)
            if request.HasField("stopped_by"):
                return _stopped_by(broker, request.stopped_by)
            if request.with_credentials:
                self.api.access.check(context, "export_credentials")
            settings = broker.catalogue.security.settings()
            for user in () if request.with_credentials else settings.users:
                for credential in user.credentials:
                    credential.salt = b""
                    credential.stored_key = b""
                    credential.server_key = b""
            return pb.DescribeSecurityResponse(state=settings)

        operation, action = ("change_password", answer_salts) if request.salts_of else ("describe_security", answer)
        self.api.when_current(context, operation, pb.DescribeSecurityResponse, action, reply)

    def alter(
        self, context: RequestContext, request: pb.AlterSecurityRequest, reply: Reply[pb.AlterSecurityResponse]
    ) -> None:
        """Change users, ACLs and the switch, all or nothing."""
        alter = partial(self._alter, context, request)
        self.api.when_current(context, "change_password", pb.AlterSecurityResponse, alter, reply)

    async def _alter(
        self, context: RequestContext, request: pb.AlterSecurityRequest, broker: Broker
    ) -> pb.AlterSecurityResponse:
        own = [user for user in request.update_users if user.name == context.principal and context.login]
        if not own or request != pb.AlterSecurityRequest(update_users=own, keep_previous_ms=request.keep_previous_ms):
            self.api.access.check(context, "alter_security")
        wanted = for_recovery(broker.catalogue.security, request) if context.login == RECOVERY_LOGIN else request
        response = await self._submit(context, wanted, broker)
        return await self._alter(context, request, broker) if response is None else response

    def alter_scram(self, context: RequestContext, change: ChangeScram, reply: Reply[pb.AlterSecurityResponse]) -> None:
        """Set or delete single SCRAM mechanisms of a user."""
        alter = partial(self._alter_scram, context, change)
        self.api.when_current(context, "change_password", pb.AlterSecurityResponse, alter, reply)

    async def _alter_scram(
        self, context: RequestContext, change: ChangeScram, broker: Broker
    ) -> pb.AlterSecurityResponse:
        self.api.access.check(context, "alter_security")
        plan = plan_change(broker.catalogue.security, change, context.principal or "", broker.clock.wall_ms())
        if isinstance(plan, pb.Error):
            raise Refused(plan)
        leader_plans = broker.catalogue.feature_level >= FeatureLevel.SCRAM_PAIRS  # until 0.10
        response = await self._submit(context, plan.request, broker, change if leader_plans else None)
        return await self._alter_scram(context, change, broker) if response is None else response

    async def _submit(
        self, context: RequestContext, wanted: pb.AlterSecurityRequest, broker: Broker, scram: ChangeScram | None = None
    ) -> pb.AlterSecurityResponse | None:
        """Have the leader make an authorized change. None if it must be authorized again."""
        state = broker.catalogue.security
        principal = context.principal or ""
        certificates = broker.config.takes_client_certificates
        if isinstance(expected := decide(state, wanted, certificates=certificates), pb.Error):
            raise Refused(expected)
        authorized = SecurityRequest(
            wanted=wanted,
            scram=scram,
            principal=principal,
            groups=sorted(context.groups),
            rights=rights_of(state, principal),
            certificates=certificates,
            secret=b"" if state.secret else secrets.token_bytes(32),
        )
        leavers = LeaverWarnings(broker, wanted, expected)
        before = state.policy
        version = state.version
        response = await broker.parts.access.alter_security(authorized)
        if response.stale:
            await broker.context.metadata.current()
            return None
        if response.error.retriable:
            self._audit(context, "security_change_unconfirmed", expected)
        check(response.error)
        change = response.change if (changed := response.HasField("change")) else expected
        warnings = first_warnings(leavers.after(change), revocation_warnings(broker.catalogue, before, change))
        if changed:
            self._audit(context, "security_changed", change, warnings)
        elif expected.version != version:  # a leader may have made it, and failed before it answered
            self._audit(context, "security_change_unconfirmed", expected)
        return pb.AlterSecurityResponse(changed=changed, warnings=warnings)

    def _audit(self, context: RequestContext, event: str, change: ChangeSecurity, warnings: Sequence[str] = ()) -> None:
        details = {
            "passwords_set": [user.name for user in change.put.users],
            "previous_passwords_until_ms": {one.user: one.valid_until_ms for one in change.previous_passwords},
            "groups_recorded": {user.name: list(user.groups) for user in change.put.token_users},
            "users_deleted": list(change.remove_users),
            "tokens_revoked": [user.name for user in change.put.deleted_users],
            "acls_added": [acl_from_wire(acl)._asdict() for acl in change.put.acls],
            "acls_removed": [acl_from_wire(acl)._asdict() for acl in change.remove_acls],
            "grants_set": list(map(as_dict, by_key(change.put.grants).values())),
            "grants_removed": list(map(as_dict, by_key(change.remove_grants).values())),
            "warnings": warnings,
        }
        changed = {key: value for key, value in details.items() if value}
        self.api.access.audit.record(context, event, enabled=change.put.enabled, **changed)


def _routes_of(broker: Broker, user: str) -> pb.DescribeSecurityResponse:
    """Raises Refused if the user cannot be deleted."""
    change = _decided(broker, pb.AlterSecurityRequest(delete_users=[user]))
    return pb.DescribeSecurityResponse(routes=routes_after(broker.catalogue, [user], change)[:ROUTES_SHOWN_MAX])


def _stopped_by(broker: Broker, planned: pb.PlannedChange) -> pb.DescribeSecurityResponse:
    """Raises Refused as the change would."""
    stopped = suspended_by(broker.catalogue, _decided(broker, planned.change), planned.schedules)
    return pb.DescribeSecurityResponse(routes=stopped[:ROUTES_SHOWN_MAX])


def _decided(broker: Broker, request: pb.AlterSecurityRequest) -> ChangeSecurity:
    change = decide(broker.catalogue.security, request, certificates=broker.config.takes_client_certificates)
    if isinstance(change, pb.Error):
        raise Refused(change)
    return change
