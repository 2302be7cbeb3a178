"""Every address that needs a login, with its handler and its parameters."""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from starlette.convertors import PathConvertor, register_url_convertor

from quorumlog.console.arguments import Json
from quorumlog.console.handlers import (
    access,
    amqp,
    cluster,
    connections,
    groups,
    jobs,
    messages,
    mqtt,
    policies,
    queue_changes,
    queue_messages,
    queues,
    schedules,
    schemas,
    sending,
    topic_settings,
    topics,
)


class _AnyText(PathConvertor):
    regex = r"[\s\S]+"  # names of groups and AMQP queues may hold slashes and line ends


register_url_convertor("text", _AnyText())


class Endpoint(NamedTuple):
    """`handler` takes the account, the arguments, and the variables of the path. With a template, it is a page."""

    method: str
    path: str
    handler: Callable[..., Awaitable[Json]]
    parameters: str = ""
    template: str = ""


_PAGED: Final = "page per_page sort csv"
_LIST: Final = f"q {_PAGED}"
_GUARD: Final = "dry_run confirm"
_FILTER: Final = "key header text field"
_SEARCH: Final = f"{_FILTER} cursor limit truncate download"
_QUEUE: Final = "/api/queues/{name:text}"
_PLACE: Final = "partition offset queue_id"
_DECLARATION: Final = "vhost name type auto_delete arguments"
_SESSIONS: Final = "user client_id prefix filter state offline_for"
_ACL: Final = "principal operation resource_type name prefixed deny"

API: Final = (
    Endpoint("GET", "/api/overview", cluster.overview, _PAGED),
    Endpoint("GET", "/api/cluster", cluster.partitions, _LIST),
    Endpoint("POST", "/api/nodes/{node}/drain", cluster.drain, "dry_run end"),
    Endpoint("GET", "/api/topics", topics.list_all, f"kind {_LIST}"),
    Endpoint("POST", "/api/topics", topics.create, "name partitions replicas retention configs"),
    Endpoint("GET", "/api/topics/{name}", topic_settings.describe),
    Endpoint("PATCH", "/api/topics/{name}", topic_settings.alter, topic_settings.PARAMETERS),
    Endpoint("DELETE", "/api/topics/{name}", topics.delete, _GUARD),
    Endpoint("GET", "/api/topics/{name}/records", messages.fetch, f"from until before partition {_SEARCH}"),
    Endpoint("GET", "/api/topics/{name}/latest", messages.latest, f"partition truncate {_FILTER}"),
    Endpoint("POST", "/api/topics/{name}/records", sending.to_topic, f"id {messages.RECORD_FIELDS}"),
    Endpoint("GET", "/api/topics/{name}/partitions", cluster.partitions, _PAGED),
    Endpoint("POST", "/api/topics/{name}/partitions/{partition}/transfer", cluster.transfer, "to dry_run"),
    Endpoint("GET", "/api/topics/{name}/consumers", topics.consumers, _LIST),
    Endpoint("GET", "/api/topics/{name}/schemas", schemas.list_of_topic, _LIST),
    Endpoint("GET", "/api/schemas", schemas.list_all, _LIST),
    Endpoint("GET", "/api/schemas/{name:text}", schemas.describe, f"version {_PAGED}"),
    Endpoint("GET", "/api/groups", groups.list_all, _LIST),
    Endpoint("GET", "/api/groups/{name:text}", groups.describe, _PAGED),
    Endpoint("POST", "/api/groups/{name:text}/reset", groups.reset, f"topic to partition offsets {_GUARD}"),
    Endpoint("DELETE", "/api/groups/{name:text}", groups.delete, f"topic {_GUARD}"),
    Endpoint("GET", "/api/queues", queues.list_all, f"vhost {_LIST}"),
    Endpoint(
        "POST",
        "/api/queues",
        queues.create,
        f"name topic start partitions priorities ordered_by follow_retention remember {queues.SETTING_PARAMETERS}",
    ),
    Endpoint("GET", f"{_QUEUE}/records", queue_messages.peek, f"vhost state error error_text died_in {_SEARCH}"),
    Endpoint("POST", f"{_QUEUE}/records", sending.to_queue, f"vhost tag id {messages.RECORD_FIELDS} dry_run"),
    Endpoint("GET", f"{_QUEUE}/search", queue_messages.search, f"vhost {_SEARCH}"),
    Endpoint("GET", f"{_QUEUE}/errors", queue_messages.errors, f"vhost error error_text died_in cursor {_FILTER}"),
    Endpoint("GET", _QUEUE, queues.describe, "vhost"),
    Endpoint("PATCH", _QUEUE, queues.alter, f"vhost expected {queues.SETTING_PARAMETERS} {_GUARD}"),
    Endpoint("DELETE", _QUEUE, queues.delete, f"vhost {_GUARD}"),
    Endpoint("POST", f"{_QUEUE}/resume", queues.resume, "vhost"),
    Endpoint("POST", f"{_QUEUE}/redrive", queue_changes.redrive, f"{queue_changes.PARAMETERS} limit to"),
    Endpoint("POST", f"{_QUEUE}/retry-dead-letter", queue_changes.retry_dead_letter, f"vhost {_PLACE} to"),
    Endpoint("POST", f"{_QUEUE}/delete-dead-letter", queue_changes.delete_dead_letter, f"vhost {_PLACE} dry_run"),
    Endpoint("POST", f"{_QUEUE}/purge", queue_changes.purge, f"{queue_changes.PARAMETERS} {_PLACE} retrying confirm"),
    Endpoint("GET", "/api/jobs/{queue}", jobs.describe, "id"),
    Endpoint("POST", "/api/jobs/{queue}/cancel", jobs.cancel, "id dry_run"),
    Endpoint("GET", "/api/topics/{name}/delayed", schedules.delayed, _SEARCH),
    Endpoint("DELETE", "/api/delayed/{handle}", schedules.cancel, "dry_run"),
    Endpoint("GET", "/api/schedules", schedules.list_all, _LIST),
    Endpoint(
        "POST", "/api/schedules", schedules.put, "name topic vhost cron zone value value_base64 key headers only_new"
    ),
    Endpoint("GET", "/api/schedules/{topic}/{name}", schedules.describe),
    Endpoint("PATCH", "/api/schedules/{topic}/{name}", schedules.alter, "cron zone value paused expected"),
    Endpoint("POST", "/api/schedules/{topic}/{name}/run", schedules.run),
    Endpoint("DELETE", "/api/schedules/{topic}/{name}", schedules.delete, _GUARD),
    Endpoint("GET", "/api/amqp", amqp.describe, f"vhost exchange {_LIST}"),
    Endpoint("POST", "/api/amqp/exchanges", amqp.declare_exchange, f"{_DECLARATION} durable internal"),
    Endpoint("DELETE", "/api/amqp/exchanges", amqp.delete_exchange, f"vhost name {_GUARD}"),
    Endpoint("POST", "/api/amqp/queues", amqp.declare_queue, _DECLARATION),
    Endpoint(
        "POST", "/api/amqp/bindings", amqp.bind, "vhost source destination destination_type routing_key arguments"
    ),
    Endpoint("DELETE", "/api/amqp/bindings/{binding}", amqp.unbind, _GUARD),
    Endpoint("POST", "/api/amqp/policies", policies.put, policies.PARAMETERS),
    Endpoint("DELETE", "/api/amqp/policies", policies.delete, f"vhost name {_GUARD}"),
    Endpoint("POST", "/api/amqp/vhosts", amqp.create_vhost, "name default_queue_type"),
    Endpoint("DELETE", "/api/amqp/vhosts", amqp.delete_vhost, f"name {_GUARD}"),
    Endpoint(
        "POST", "/api/amqp/publish", amqp.publish, "vhost exchange routing_key value value_base64 headers properties"
    ),
    Endpoint("GET", "/api/connections", connections.list_all, _LIST),
    Endpoint("GET", "/api/connections/{connection}", connections.describe, _PAGED),
    Endpoint("DELETE", "/api/connections/{connection}", connections.close, "reason"),
    Endpoint("GET", "/api/consumers", connections.consumers, f"queue vhost {_LIST}"),
    Endpoint("GET", "/api/mqtt/sessions", mqtt.sessions, f"{_SESSIONS} {_PAGED}"),
    Endpoint("POST", "/api/mqtt/sessions/end", mqtt.end_sessions, f"{_SESSIONS} {_GUARD} selection first"),
    Endpoint("GET", "/api/mqtt/retained", mqtt.retained, f"filter user {_PAGED}"),
    Endpoint("POST", "/api/mqtt/retained/clear", mqtt.clear_retained, "filter user dry_run selection"),
    Endpoint("GET", "/api/users", access.users, _LIST),
    Endpoint("POST", "/api/users", access.create_user, "name password"),
    Endpoint("PATCH", "/api/users/{name:text}", access.set_password, "password keep_previous"),
    Endpoint("DELETE", "/api/users/{name:text}", access.delete_user, _GUARD),
    Endpoint("GET", "/api/acls", access.acls, f"principal {_LIST}"),
    Endpoint("POST", "/api/acls", access.add_acls, f"{_ACL} dry_run"),
    Endpoint("DELETE", "/api/acls", access.remove_acls, f"{_ACL} dry_run"),
    Endpoint("POST", "/api/acls/enable", access.enable, "admin dry_run"),
    Endpoint("GET", "/api/quotas", access.quotas, _PAGED),
    Endpoint("POST", "/api/quotas", access.set_quota, "user produce_bytes fetch_bytes requests expected"),
    Endpoint("DELETE", "/api/quotas", access.delete_quota, f"user {_GUARD}"),
    Endpoint("POST", "/api/limits", access.set_limit, "scope team name maximum expected"),
)

PAGES: Final = (
    Endpoint("GET", "/", cluster.overview, _PAGED, "overview.html"),
    Endpoint("GET", "/topics", topics.list_all, f"kind {_LIST}", "topics.html"),
    Endpoint("GET", "/topics/{name}", topics.titled(topics.summary), "", "topic_messages.html"),
    Endpoint("GET", "/topics/{name}/partitions", topics.titled(cluster.partitions), _PAGED, "topic_partitions.html"),
    Endpoint("GET", "/topics/{name}/settings", topics.titled(topic_settings.describe), "", "topic_settings.html"),
    Endpoint("GET", "/topics/{name}/consumers", topics.titled(topics.consumers), _LIST, "topic_consumers.html"),
    Endpoint("GET", "/topics/{name}/delayed", topics.titled(topics.summary), "", "topic_delayed.html"),
    Endpoint("GET", "/topics/{name}/schemas", topics.titled(schemas.list_of_topic), _LIST, "topic_schemas.html"),
    Endpoint("GET", "/schemas", schemas.list_all, _LIST, "schemas.html"),
    Endpoint("GET", "/schemas/{name:text}", schemas.page, f"version compare {_PAGED}", "schema.html"),
    Endpoint("GET", "/groups", groups.list_all, _LIST, "groups.html"),
    Endpoint("GET", "/groups/{name:text}", groups.describe, _PAGED, "group.html"),
    Endpoint("GET", "/queues", queues.list_all, f"vhost {_LIST}", "queues.html"),
    Endpoint("GET", "/queues/{name:text}", queues.page, f"vhost tab id {_PAGED}", "queue.html"),
    Endpoint("GET", "/schedules", schedules.list_all, _LIST, "schedules.html"),
    Endpoint("GET", "/exchanges", amqp.page, f"vhost exchange built_in {_LIST}", "exchanges.html"),
    Endpoint("GET", "/policies", policies.page, f"vhost policy {_LIST}", "policies.html"),
    Endpoint("GET", "/vhosts", amqp.page, _LIST, "vhosts.html"),
    Endpoint("GET", "/connections", connections.list_all, _LIST, "connections.html"),
    Endpoint("GET", "/connections/{connection}", connections.describe, _PAGED, "connection.html"),
    Endpoint("GET", "/consumers", connections.consumers, _LIST, "consumers.html"),
    Endpoint("GET", "/mqtt/sessions", mqtt.sessions, f"{_SESSIONS} {_PAGED}", "mqtt_sessions.html"),
    Endpoint("GET", "/mqtt/retained", mqtt.retained, f"filter user {_PAGED}", "mqtt_retained.html"),
    Endpoint("GET", "/users", access.users, _LIST, "users.html"),
    Endpoint("GET", "/acls", access.acls, f"principal {_LIST}", "acls.html"),
    Endpoint("GET", "/quotas", access.quotas, _PAGED, "quotas.html"),
    Endpoint("GET", "/cluster", cluster.partitions, f"internal {_LIST}", "cluster.html"),
)
