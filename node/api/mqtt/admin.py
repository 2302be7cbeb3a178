"""The API behind `quorumlog mqtt`: lists and ends sessions, and lists and clears retained messages.

The calls are defined in proto/mqtt_admin.proto. They work on any node, and are admitted like those of `ClientApi`.
"""

from google.protobuf.json_format import MessageToDict

from quorumlog.node.api.client_api import ClientApi, Reply
from quorumlog.node.api.context import RequestContext
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.mqtt.reading import ask_leader
from quorumlog.node.broker.mqtt.retained_admin import (
    PAGE_MESSAGES,
    clear_retained,
    clear_topics,
    is_unchanged,
    list_retained,
)
from quorumlog.node.metadata.mqtt_topics import is_marked, refuse_use
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.mqtt_filters import is_filter
from quorumlog.node.util.tasks import Refused, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_admin_pb2 as ma
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import MQTT_MESSAGES
from quorumlog.proto.relay_pb2 import Request


class MqttAdminApi:
    """Calls about sessions go to the leader of the topic `mqtt`. Retained messages come from this node's copy, which
    is loaded if necessary.
    """

    def __init__(self, api: ClientApi) -> None:
        self._api = api

    def list_sessions(
        self, context: RequestContext, request: ma.ListSessionsRequest, reply: Reply[ma.ListSessionsResponse]
    ) -> None:
        """One page of sessions."""

        async def answer(broker: Broker) -> ma.ListSessionsResponse:
            if (topic := await _topic_with_sessions(broker)) is None:
                return ma.ListSessionsResponse()
            return (await ask_leader(broker.context, topic, Request(mqtt_list_sessions=request))).mqtt_list_sessions

        with self._api.serving(context, "list_mqtt_sessions") as broker:
            broker.answer(ma.ListSessionsResponse, answer(broker), reply)

    def end_sessions(
        self, context: RequestContext, request: ma.EndSessionsRequest, reply: Reply[ma.EndSessionsResponse]
    ) -> None:
        """End one page of sessions."""

        async def answer(broker: Broker) -> ma.EndSessionsResponse:
            topic = await _topic_with_sessions(broker)
            _require_selector(request)
            if topic is None:
                return ma.EndSessionsResponse()
            asked = ask_leader(broker.context, topic, Request(mqtt_end_sessions=request))
            response = (await uninterrupted(asked)).mqtt_end_sessions
            if response.ended and not request.dry_run:
                self._audit(context, "mqtt_sessions_ended", request.selector, response.ended)
            return response

        with self._api.serving(context, "end_mqtt_sessions") as broker:
            broker.answer(ma.EndSessionsResponse, answer(broker), reply)

    def list_retained(
        self, context: RequestContext, request: ma.ListRetainedRequest, reply: Reply[ma.ListRetainedResponse]
    ) -> None:
        """One page of retained messages."""

        async def answer(broker: Broker) -> ma.ListRetainedResponse:
            _check_filter(request.selector)
            if not await _may_have_retained(broker):
                return ma.ListRetainedResponse()
            return await list_retained(await broker.parts.mqtt.current_hub(), request)

        with self._api.serving(context, "list_mqtt_retained", MQTT_MESSAGES) as broker:
            broker.answer(ma.ListRetainedResponse, answer(broker), reply)

    def clear_retained(
        self, context: RequestContext, request: ma.ClearRetainedRequest, reply: Reply[ma.ClearRetainedResponse]
    ) -> None:
        """Clear one page of retained messages."""

        async def answer(broker: Broker) -> ma.ClearRetainedResponse:
            may_have_retained = await _may_have_retained(broker)
            if request.listed:
                _check_listed(request)
            else:
                _require_selector(request)
                _check_filter(request.selector)
            if not may_have_retained:
                return ma.ClearRetainedResponse()
            hub = await broker.parts.mqtt.current_hub()
            if request.listed:
                users = {one.topic: one.user for one in request.listed if is_unchanged(hub, one)}
                await clear_topics(hub, broker.parts.internal_producer, [topic.encode() for topic in users])
                for topic, user in users.items():
                    self._audit(context, "mqtt_retained_cleared", ma.RetainedSelector(filter=topic, user=user), 1)
                return ma.ClearRetainedResponse(cleared=len(users))
            response = await clear_retained(hub, broker.parts.internal_producer, request)
            if response.cleared and not request.dry_run:
                self._audit(context, "mqtt_retained_cleared", request.selector, response.cleared)
            return response

        with self._api.serving(context, "clear_mqtt_retained", MQTT_MESSAGES) as broker:
            broker.answer(ma.ClearRetainedResponse, answer(broker), reply)

    def _audit(
        self, context: RequestContext, event: str, selector: ma.SessionSelector | ma.RetainedSelector, count: int
    ) -> None:
        conditions = MessageToDict(selector, preserving_proto_field_name=True)
        self._api.access.audit.record(context, event, selector=conditions, count=count)


async def _topic_with_sessions(broker: Broker) -> Topic | None:
    """The topic `mqtt`; None if it holds no sessions, as before the first client or in a mirror. Raises Refused."""
    await broker.context.metadata.current()
    topic = broker.catalogue.topics.get(MQTT_MESSAGES)
    if topic is None:
        return None
    is_usable = refuse_use(topic) is None  # it is MQTT's own, and is not being restored or mirrored
    return topic if is_usable else None


async def _may_have_retained(broker: Broker) -> bool:
    """Whether the cluster may have retained messages. Raises Refused if they cannot be read yet."""
    await broker.context.metadata.current()
    topic = broker.catalogue.topics.get(MQTT_MESSAGES)
    if topic is None or not is_marked(topic):  # without MQTT's mark in its configs, it is an ordinary topic
        return False
    refusal = refuse_use(topic)
    if refusal is not None:  # a restore or a mirror lasts long, so use an error code that clients do not retry
        raise Refused(make_error(pb.INVALID_REQUEST, refusal.message, hint=refusal.hint or None))
    return True


def _require_selector(request: ma.EndSessionsRequest | ma.ClearRetainedRequest) -> None:
    if not request.HasField("selector"):
        raise Refused(make_error(pb.INVALID_REQUEST, "the request has no selector", hint="an empty one selects all"))


def _check_listed(request: ma.ClearRetainedRequest) -> None:
    if request.HasField("selector") or request.dry_run or len(request.listed) > PAGE_MESSAGES:
        message = f"`listed` takes at most {PAGE_MESSAGES:,} messages, and neither a selector nor a dry run"
        raise Refused(make_error(pb.INVALID_REQUEST, message))


def _check_filter(selector: ma.RetainedSelector) -> None:
    if selector.HasField("filter") and not is_filter(selector.filter.encode()):
        hint = "use + only as a whole level, and # only as the last"
        raise Refused(make_error(pb.INVALID_REQUEST, f"{selector.filter[:60]!r} is not an MQTT filter", hint=hint))
