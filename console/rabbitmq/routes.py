"""The routes under /api/. A handler gets the call and the segments that `*` stands for."""

from collections.abc import Awaitable, Callable
from typing import Final

from starlette.responses import Response

from quorumlog.console.arguments import Json
from quorumlog.console.rabbitmq import (
    bindings,
    cluster,
    connections,
    definitions,
    feature_flags,
    health,
    messages,
    permissions,
    queues,
    topology,
    users,
    vhosts,
)
from quorumlog.console.rabbitmq.limits import USER_LIMITS, VHOST_LIMITS
from quorumlog.console.rabbitmq.unsupported import empty, list_parameters, missing, put_parameter, refuse
from quorumlog.console.route_table import RouteTable

Handler = Callable[..., Awaitable[Json | list[Json] | Response | None]]

_HEALTH_CHECKS: Final[dict[str, Handler]] = {
    "alarms": health.alarms,
    "local-alarms": health.local_alarms,
    "is-in-service": health.ready,
    "virtual-hosts": health.ready,
    "metadata-store/initialized": health.ready,
    "metadata-store/initialized/with-data": health.ready,
    "ready-to-serve-clients": health.ready_for_clients,
    "below-node-connection-limit": health.below_connection_limit,
    "certificate-expiration/*/*": health.certificate_expiration,
    "port-listener/*": health.port_listener,
    "protocol-listener/*": health.protocol_listener,
    "node-is-quorum-critical": health.quorum_critical,
    "node-is-mirror-sync-critical": health.quorum_critical,  # RabbitMQ 3's check for replicated classic queues
    "quorum-queues-without-elected-leaders/all-vhosts": health.leaders_in_all_vhosts,
    "quorum-queues-without-elected-leaders/all-vhosts/pattern/*": health.leaders_in_all_vhosts,
    "quorum-queues-without-elected-leaders/vhost/*": health.leaders,
    "quorum-queues-without-elected-leaders/vhost/*/pattern/*": health.leaders,
}
ROUTES: Final[dict[str, dict[str, Handler]]] = {
    "overview": {"GET": cluster.overview},
    "cluster-name": {"GET": cluster.cluster_name, "PUT": refuse("setting for the cluster's name")},
    "nodes": {"GET": cluster.list_nodes},
    "nodes/*": {"GET": cluster.get_node},
    "version": {"GET": cluster.version},
    "feature-flags": {"GET": feature_flags.list_flags},
    "feature-flags/*/enable": {"PUT": feature_flags.enable_flag},
    "aliveness-test/*": {"GET": health.alive},
    "healthchecks/node": {"GET": health.ready},
    **{f"health/checks/{path}": {"GET": check} for path, check in _HEALTH_CHECKS.items()},
    "whoami": {"GET": users.who_am_i},
    "users": {"GET": users.list_users},
    "users/without-permissions": {"GET": permissions.users_without},
    "users/bulk-delete": {"POST": users.delete_users},
    "users/*": {"GET": users.get_user, "PUT": users.put_user, "DELETE": users.delete_user},
    "users/*/permissions": {"GET": permissions.of_user},
    "permissions vhosts/*/permissions": {"GET": permissions.list_permissions},
    "permissions/*/*": {
        "GET": permissions.get_permission,
        "PUT": permissions.put_permission,
        "DELETE": permissions.delete_permission,
    },
    "users/*/topic-permissions": {"GET": permissions.topic_permissions_of},
    "topic-permissions vhosts/*/topic-permissions": {"GET": permissions.list_topic_permissions},
    "topic-permissions/*/*": {
        "GET": permissions.get_topic_permissions,
        "PUT": permissions.put_topic_permission,
        "DELETE": permissions.delete_topic_permissions,
    },
    "topic-permissions/*/*/*": {"DELETE": permissions.delete_topic_permissions},
    "definitions definitions/*": {"GET": definitions.download, "POST": definitions.upload},
    "vhosts": {"GET": vhosts.list_vhosts},
    "vhosts/*": {"GET": vhosts.get_vhost, "PUT": vhosts.put_vhost, "DELETE": vhosts.delete_vhost},
    "vhost-limits vhost-limits/*": {"GET": VHOST_LIMITS.get},
    "vhost-limits/*/*": {"PUT": VHOST_LIMITS.put, "DELETE": VHOST_LIMITS.delete},
    "user-limits user-limits/*": {"GET": USER_LIMITS.get},
    "user-limits/*/*": {"PUT": USER_LIMITS.put, "DELETE": USER_LIMITS.delete},
    "queues queues/*": {"GET": queues.list_queues},
    "queues/*/*": {"GET": queues.get_queue, "PUT": queues.put_queue, "DELETE": queues.delete_queue},
    "queues/*/*/contents": {"DELETE": queues.purge_queue},
    "queues/*/*/get": {"POST": messages.get},
    "queues/*/*/bindings": {"GET": bindings.of_queue},
    "exchanges exchanges/*": {"GET": topology.list_exchanges},
    "exchanges/*/*": {"GET": topology.get_exchange, "PUT": topology.put_exchange, "DELETE": topology.delete_exchange},
    "exchanges/*/*/publish": {"POST": messages.publish},
    "exchanges/*/*/bindings/source": {"GET": bindings.from_exchange},
    "exchanges/*/*/bindings/destination": {"GET": bindings.to_exchange},
    "bindings bindings/*": {"GET": bindings.list_bindings},
    "bindings/*/e/*/*/*": {"GET": bindings.between, "POST": bindings.bind},
    "bindings/*/e/*/*/*/*": {"GET": bindings.get_binding, "DELETE": bindings.unbind},
    "policies policies/*": {"GET": topology.list_policies},
    "policies/*/*": {"GET": topology.get_policy, "PUT": topology.put_policy, "DELETE": topology.delete_policy},
    "connections vhosts/*/connections": {"GET": connections.list_connections},
    "connections/*": {"GET": connections.get_connection, "DELETE": connections.close_connection},
    "connections/username/*": {"GET": connections.list_of_user, "DELETE": connections.close_of_user},
    "connections/*/channels": {"GET": connections.channels_of},
    "channels vhosts/*/channels": {"GET": connections.list_channels},
    "channels/*": {"GET": connections.get_channel},
    "consumers consumers/*": {"GET": connections.list_consumers},
    "parameters global-parameters operator-policies operator-policies/*": {"GET": empty},
    "shovels shovels/* federation-links federation-links/*": {"GET": empty},
    "deprecated-features deprecated-features/used": {"GET": empty},
    "stream/connections stream/publishers stream/consumers": {"GET": empty},  # those of RabbitMQ's stream protocol
    "stream/connections/* stream/publishers/* stream/consumers/*": {"GET": empty},
    "parameters/* parameters/*/*": {"GET": list_parameters},
    "parameters/*/*/*": {"GET": missing, "PUT": put_parameter, "DELETE": missing},
    "global-parameters/*": {"GET": missing, "PUT": refuse("global parameters"), "DELETE": missing},
    "operator-policies/*/*": {"GET": missing, "PUT": refuse("operator policies"), "DELETE": missing},
    "vhosts/*/deletion/protection": {"POST": refuse("deletion protection"), "DELETE": missing},
}
_TABLE: Final = RouteTable("/api", ROUTES)
_HINT: Final = "docs/reference/amqp.md lists the routes"


def find_route(method: str, raw_path: bytes) -> tuple[Handler, list[str]]:
    """Return the handler, and the names in the path. Raises HttpError."""
    hint = _HINT if raw_path.startswith(b"/api/") else "this port has only /api/; the web pages are at console_address"
    return _TABLE.find(method, raw_path, hint)
