"""What the parts of one MQTT connection share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.mqtt.access import TopicAccess, count_refusal
from quorumlog.node.broker.mqtt.hub import Hub
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.mqtt.packets import Encoder
from quorumlog.node.mqtt.usage import user_of
from quorumlog.node.mqtt.wire import MqttError


@dataclass(slots=True, eq=False)
class MqttClientState:
    """`wake` asks the listener for a turn. It must not call back."""

    api: ClientApi
    context: RequestContext
    hub: Hub
    number: int
    client_id: bytes
    key: bytes
    """The session's. It includes the user, so that nobody can take another user's session."""
    is_persistent: bool
    encoder: Encoder
    access: TopicAccess
    wake: Callable[[], None]
    output: list[bytes] = field(default_factory=list)
    resumes_exactly: bool = False
    """Whether its session is persistent, and may store what needs the feature level MQTT_EXACT_RESUME."""
    error: MqttError | None = None
    """Why the connection must end."""

    @property
    def serves_fleets(self) -> bool:
        """Whether the cluster may store what needs the feature level MQTT_FLEETS."""
        return self.hub.context.catalogue.feature_level >= FeatureLevel.MQTT_FLEETS

    @property
    def owner(self) -> bytes:
        """Whose share its retained messages take. Empty without a login, or if that cannot be stored yet."""
        return user_of(self.key) if self.serves_fleets else b""

    def end(self, error: MqttError) -> None:
        self.error = self.error or error
        self.wake()

    def count_refusal(self, packet: str, error: MqttError) -> None:
        count_refusal(self.api, self.context, packet, self.client_id, error)
