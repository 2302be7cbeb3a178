"""Changes users, ACLs, quotas and limits. Any node takes the request, and the leader of `__cluster` decides it."""

from collections.abc import Iterator
from functools import partial

from quorumlog.node.broker.admin.forwarding import TIMEOUT_SECONDS, encoding
from quorumlog.node.broker.core.cluster.current_metadata import no_leader
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.registry import AdminReply
from quorumlog.node.metadata.changes import Decision, inconsistent
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.permissions import is_known
from quorumlog.node.security.decisions import decide, rights_of
from quorumlog.node.security.principals import TokenPrincipal
from quorumlog.node.security.scram_changes import ScramPlan, plan_change
from quorumlog.node.security.token_uses import decide_uses, with_new_groups
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand, SecurityRequest, SecurityResponse
from quorumlog.proto.peer_pb2 import AdminRequest


class AccessAdmin:
    """Forwards these requests, and serves them on the leader of `__cluster`."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._catalogue = context.catalogue
        self._changes = context.changes
        context.registry.admin_requests[AdminRequest.ALTER_SECURITY] = self._on_forwarded
        context.registry.command_decisions.update(alter_quotas=self._check_quotas, change_security=self._check_version)

    async def alter_quotas(self, settings: pb.QuotaSettings) -> pb.AlterQuotasResponse:
        outcome = await self._changes.submit(ClusterCommand(alter_quotas=settings), TIMEOUT_SECONDS)
        return pb.AlterQuotasResponse(error=outcome if isinstance(outcome, pb.Error) else None)

    async def alter_security(self, request: SecurityRequest) -> SecurityResponse:
        """Have the leader of `__cluster` decide the change, and commit it."""
        forwarded = AdminRequest(kind=AdminRequest.ALTER_SECURITY, request=request.SerializeToString())
        if (payload := await self._changes.request(forwarded, TIMEOUT_SECONDS)) is None:
            return SecurityResponse(error=no_leader(pb.OUTCOME_UNKNOWN))
        return SecurityResponse.FromString(payload)

    def _on_forwarded(self, forwarded: AdminRequest, done: AdminReply) -> None:
        request = SecurityRequest.FromString(forwarded.request)
        self._changes.answer(SecurityResponse, partial(self._decide, request), encoding(done))

    def _decide(self, request: SecurityRequest, response: SecurityResponse) -> Decision:
        state = self._catalogue.security
        if request.token_uses:
            command = decide_uses(state, request.token_uses)
            if command is not None:
                response.change.put.token_users.extend(with_new_groups(state, command.change_security.put))
            return command
        if request.rights != rights_of(state, TokenPrincipal(request.principal, request.groups)):
            response.stale = True
            return None
        now_ms = self._context.clock.wall_ms()
        # Tools send the requests for a user's two mechanisms at once, so only the leader knows what each one follows.
        is_scram = request.HasField("scram")
        plan = plan_change(state, request.scram, request.principal, now_ms) if is_scram else ScramPlan(request.wanted)
        if isinstance(plan, pb.Error):
            return plan
        vhosts = self._catalogue.amqp.vhosts
        change = decide(state, plan.request, certificates=request.certificates, now_ms=now_ms, vhosts=vhosts)
        if isinstance(change, pb.Error):
            return change
        if change.version == state.version:
            return None
        response.change.CopyFrom(change)
        if plan.first_mechanism is not None:
            change.first_mechanisms.append(plan.first_mechanism)
        for name in sorted(set(plan.request.delete_users)):
            deleted_ms = max(now_ms, state.deletions_ms.get(name, 0) + 1, state.disowned_ms.get(name, 0) + 1)
            change.deletions.add(name=name, deleted_ms=deleted_ms)
        if self._catalogue.feature_level >= FeatureLevel.DISOWNING:  # until 0.10
            change.disowned.extend(change.deletions)
            change.disowned.extend(self._predecessors(plan.request, now_ms))
        change.secret = b"" if state.secret else request.secret
        return ClusterCommand(change_security=change)

    def _predecessors(self, request: pb.AlterSecurityRequest, now_ms: int) -> Iterator[pb.DeletedUser]:
        """The users whose names are reused, and who were deleted before the cluster could disown them."""
        state = self._catalogue.security
        for name in (user.name for user in request.create_users):
            if name in state.deletions_ms and name not in state.disowned_ms and not is_known(self._catalogue, name):
                yield pb.DeletedUser(name=name, deleted_ms=now_ms)

    def _check_quotas(self, command: ClusterCommand) -> Decision:
        return self._catalogue.quotas.check(command.alter_quotas) or command

    def _check_version(self, command: ClusterCommand) -> Decision:
        if command.change_security.version != self._catalogue.security.version + 1:
            return inconsistent("users or ACLs were changed meanwhile")
        return command
