"""Decides which MQTT topics a client may publish and subscribe to, by the current ACLs, and reports refusals."""

import shlex
from typing import Final

from quorumlog.common.acls import MQTT_TOPIC, NAME_CHARACTERS_MAX, WILDCARD, Acl, acl_to_wire, denied
from quorumlog.common.oidc.names import group_principal
from quorumlog.common.text import first_few
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RECOVERY_LOGIN, RequestContext
from quorumlog.node.api.refusals import Refusal
from quorumlog.node.broker.mqtt.uplink import explain
from quorumlog.node.mqtt.windows import is_bridge_state
from quorumlog.node.mqtt.wire import MqttError, Reason
from quorumlog.node.security.mqtt_rights import ALL, NONE, mqtt_acls, rights_of
from quorumlog.node.security.principals import TokenPrincipal
from quorumlog.node.util.ignored import log_ignored
from quorumlog.node.util.mqtt_filters import SHARE_PREFIX, overlap, shared_filter
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import MQTT_MESSAGES

OPERATION: Final = "mqtt_connect"
"""The name of an MQTT connection in `api/rules.py`, where it needs only a valid login."""
FILTERS_SHOWN: Final = 3
_REASONS: Final = {
    pb.UNAUTHENTICATED: Reason.NOT_AUTHORIZED,
    pb.TOKEN_EXPIRED: Reason.NOT_AUTHORIZED,
    pb.NOT_AUTHORIZED: Reason.NOT_AUTHORIZED,
    pb.LIMIT_EXCEEDED: Reason.QUOTA_EXCEEDED,
    pb.THROTTLED: Reason.SERVER_BUSY,
}
"""The MQTT reason code for each of the cluster's error codes."""
_RESERVED_PREFIXES: Final = (b"$SYS/", SHARE_PREFIX)
"""Clients may not publish under these, except for a bridge's state message."""
_EMQX_HINTS: Final = {
    b"$queue": "it is an ordinary topic here; for a shared subscription, use $share/GROUP/FILTER",
    b"$delayed": "it is an ordinary topic here, whose messages are delivered at once",
}
"""Prefixes that are special in the broker EMQX, but not here. A client that uses one gets a hint in the log."""
_ROUTINE: Final = (Reason.SERVER_SHUTTING_DOWN, Reason.KEEP_ALIVE_TIMEOUT, Reason.ADMINISTRATIVE_ACTION)
"""Reasons for closing a connection that are not counted as refusals."""


def from_error(error: pb.Error) -> MqttError:
    """Translate an error of the cluster for an MQTT client."""
    return MqttError(_REASONS.get(error.code, Reason.SERVER_UNAVAILABLE), explain(error))


def count_refusal(api: ClientApi, context: RequestContext, packet: str, client_id: bytes, error: MqttError) -> None:
    """Show a client's error in the metrics and in `doctor`."""
    if (broker := api.host.broker) is not None and error.reason not in _ROUTINE:
        refusal = Refusal("mqtt", packet, error.reason.name)
        api.refusals.add(refusal, context, client_id.decode(errors="replace"), str(error), broker.clock)


def _log_emqx_prefix(name: bytes) -> None:
    prefix = name.partition(b"/")[0]
    if prefix in _EMQX_HINTS:
        log_ignored("MQTT prefix", f"{prefix.decode()}/", _EMQX_HINTS[prefix])


class TopicAccess:
    """One client's permissions. Call `refresh` before their first use, and after each change of users or ACLs."""

    __slots__ = ("_api", "_client_id", "_context", "read", "write")

    def __init__(self, api: ClientApi, context: RequestContext, client_id: str) -> None:
        self.read = NONE
        """The topics that the client may receive."""
        self.write = NONE
        """The topics that it may publish to."""
        self._client_id = client_id
        self._api = api
        self._context = context

    def refresh(self) -> None:
        """Compute the permissions again. Raises RequestRejected if the login has ended."""
        access = self._api.access
        context = self._context
        access.check(context, OPERATION)
        # No ACL applies while permissions are off, or to an operator who has logged in as the recovery user.
        if not access.enabled or context.login == RECOVERY_LOGIN:
            self.read = ALL
            self.write = ALL
        else:
            principal = context.principal or ""
            # An ACL on MQTT_MESSAGES, the log that stores all MQTT messages, counts for every MQTT topic.
            self.read = rights_of(access.state.policy, principal, "read", MQTT_MESSAGES, self._client_id)
            self.write = rights_of(access.state.policy, principal, "write", MQTT_MESSAGES, self._client_id)

    def connect_refusal(self) -> MqttError | None:
        """The error if the client may use no topic at all. It could otherwise go on storing sessions."""
        if self.read.usable() or self.write.usable():
            return None
        principal = self._context.principal or ""
        self._api.access.audit.refusal(
            self._context, "denied", operation=OPERATION, resource=f"{MQTT_TOPIC}:{WILDCARD}"
        )
        text = f"user {principal!r} may use no MQTT topic, so it is shut out"
        return MqttError(Reason.NOT_AUTHORIZED, f"{text}: see quorumlog acl list {shlex.quote(principal)}")

    def groups(self) -> list[str]:
        """The groups in the client's token that some ACL names. Empty for other kinds of login.

        A session stores them with a delayed will, whose permission is checked again after the connection has ended.
        """
        principal = self._context.principal
        policy = self._api.access.state.policy
        if not isinstance(principal, TokenPrincipal):
            return []
        return sorted(one for one in principal.groups if policy.mentions(group_principal(principal, one)))

    def must_discard(self, topic: bytes) -> bool:
        """Whether to acknowledge a message without storing it.

        That is done for a mosquitto bridge's state message that its user may not write: a refusal would stop the
        bridge.
        """
        return is_bridge_state(topic) and not self.write.allows(topic)

    def publish_refusal(self, topic: bytes) -> MqttError | None:
        """The error if the client may not publish to this topic; otherwise None."""
        if topic.startswith(b"$"):
            if topic.startswith(_RESERVED_PREFIXES) and not is_bridge_state(topic):
                return MqttError(Reason.NOT_AUTHORIZED, "topics under $SYS/ and $share/ are reserved: choose another")
            _log_emqx_prefix(topic)
        return None if self.write.allows(topic) else self._denial("mqtt_publish", "write", topic)

    def subscribe_refusal(self, name: bytes) -> MqttError | None:
        """The error if the client may not subscribe to this filter; otherwise None.

        For a shared subscription it must be allowed every matching topic, or it would take messages from the other
        members that it may not receive.
        """
        _log_emqx_prefix(name)
        shared = shared_filter(name)  # the FILTER of $share/GROUP/FILTER; None for an ordinary subscription
        allowed = self.read.allows(name) if shared is None else self.read.allows_whole(shared)
        return None if allowed else self._denial("mqtt_subscribe", "read", shared or name)

    def _denial(self, operation: str, needs: str, name: bytes) -> MqttError:
        """Audit a denial, and make an error that says what is permitted, or else which ACL to add or remove.

        `needs` is "read" or "write".
        """
        access = self._api.access
        principal = self._context.principal or ""
        policy = access.state.policy
        shown = name.decode()[:NAME_CHARACTERS_MAX]
        access.audit.refusal(
            self._context, "denied", operation=operation, resource=f"{MQTT_TOPIC}:{shown}", needs=needs
        )
        # Collect the denying ACLs: those on the whole log, and those on MQTT topics that overlap `name`.
        denies = policy.denies(principal, needs, "topic", MQTT_MESSAGES) + [
            acl
            for acl, acl_filter in mqtt_acls(policy, principal, needs, self._client_id)
            if acl.deny and (acl.name == WILDCARD or overlap(acl_filter, name))
        ]
        denial = pb.Denial(
            principal=principal, operation=needs, resource=shown, remove=map(acl_to_wire, sorted(denies))
        )
        if not denies:
            denial.add.append(acl_to_wire(Acl(principal, needs, MQTT_TOPIC, shown)))
        error = denied(MQTT_TOPIC, denial)
        rights = self.read if needs == "read" else self.write
        if narrower := [one for one in rights.narrower_than(name) if one != name]:
            error.hint = f"subscribe to {_listed(narrower)}, which it may read"
        elif not denies and (usable := rights.usable()):
            error.hint = f"use a topic that it may {needs}: {_listed(usable)}. If it needs more, {error.hint}"
        return from_error(error)


def _listed(filters: list[bytes]) -> str:
    return first_few([repr(one.decode()) for one in filters], FILTERS_SHOWN)
