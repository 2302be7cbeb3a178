"""Which pages and actions a user is not offered, because the node would refuse them. The node still checks each."""

from collections.abc import Collection, Mapping
from typing import Any, Final
from urllib.parse import quote

from quorumlog.aio.managing.security import Step
from quorumlog.common.acls import WILDCARD, amqp_resource
from quorumlog.proto.names import MQTT_MESSAGES, SCHEMAS_TOPIC

Needs = Mapping[str, Collection[Step]]
"""For each offer, the steps of which the user must be allowed at least one.

An offer is a request, whose buttons static/rights.js hides; a `*` in its path stands for one segment.
Or it is a word, for which a template looks in `refused`.
"""
DESCRIBE_CLUSTER: Final = Step("status", WILDCARD)
READ_SCHEMAS: Final = Step("fetch", SCHEMAS_TOPIC)


def _on_some_name(*operations: str) -> list[Step]:
    return [Step(one, "") for one in operations]


COMMON_NEEDS: Final[Needs] = {
    **dict.fromkeys(("GET /", "GET /cluster", "GET /acls", "GET /quotas", "GET /mqtt/sessions"), (DESCRIBE_CLUSTER,)),
    **dict.fromkeys(
        (
            "act-for-others",
            *("POST /api/users", "DELETE /api/users/*"),
            *("POST /api/acls", "DELETE /api/acls", "POST /api/acls/enable"),
            *("POST /api/quotas", "DELETE /api/quotas", "POST /api/limits"),
            *("POST /api/amqp/vhosts", "DELETE /api/amqp/vhosts"),
            *("POST /api/nodes/*/drain", "POST /api/topics/*/partitions/*/transfer", "POST /api/mqtt/sessions/end"),
        ),
        (Step("alter_security", WILDCARD),),
    ),
    "GET /schemas": [READ_SCHEMAS],
    "GET /mqtt/retained": [Step("list_mqtt_retained", MQTT_MESSAGES)],
    "POST /api/mqtt/retained/clear": [Step("clear_mqtt_retained", MQTT_MESSAGES)],
    **dict.fromkeys(("POST /api/topics", "POST /api/queues", "POST /api/amqp/queues"), _on_some_name("create_topic")),
    **dict.fromkeys(
        (
            *("POST /api/schedules", "PATCH /api/schedules/*/*", "DELETE /api/schedules/*/*"),
            *("POST /api/schedules/*/*/run", "DELETE /api/delayed/*"),
        ),
        _on_some_name("resolve"),
    ),
    **dict.fromkeys(("POST /api/amqp/policies", "DELETE /api/amqp/policies"), _on_some_name("change_policy")),
    **dict.fromkeys(
        ("POST /api/amqp/publish", "POST /api/amqp/bindings", "DELETE /api/amqp/bindings/*"),
        _on_some_name("publish", "produce"),
    ),
    **dict.fromkeys(("POST /api/queues/*/redrive", "POST /api/queues/*/retry-dead-letter"), _on_some_name("produce")),
    "POST /api/amqp/exchanges": _on_some_name("declare_exchange"),
    "DELETE /api/amqp/exchanges": _on_some_name("delete_exchange"),
}
"""What holds on every page."""


def own_needs(path: str, name: str, page: Mapping[str, Any]) -> Needs:
    """Return what the actions need on the page of one topic, group or queue. `page` is the handler's result."""
    section = path.split("/")[1]
    if section == "queues":
        return _queue_needs(page)
    own = _path(section, name)
    operations = {
        "topics": {
            f"DELETE {own}": "delete_topic",
            f"POST {own}/records": "produce",
            "configure": "alter_topic",
            "grow": "add_partitions",
        },
        "groups": {f"DELETE {own}": "delete_group", f"POST {own}/reset": "commit_offsets"},
    }
    return {offer: [Step(operation, name)] for offer, operation in operations.get(section, {}).items()}


def _queue_needs(page: Mapping[str, Any]) -> Needs:
    own = _path("queues", page["name"])
    resource = amqp_resource(page["vhost"], page["amqp_name"]) if page["amqp"] else page["name"]
    needs = {
        f"DELETE {own}": [Step("delete_queue", resource)],
        f"PATCH {own}": [Step("alter_queue", resource), Step("alter_queue_tags", resource)],
        f"POST {own}/resume": [Step("resume_queue", resource)],
        f"POST {own}/purge": [Step("purge_queue", resource)],
        f"POST {own}/delete-dead-letter": [Step("purge_queue", resource)],
    }
    if not page["amqp"]:
        needs[f"POST {own}/records"] = [Step("produce", page["topic"])]
        if dead := page["dead_letters"]:
            for verb in "purge", "delete-dead-letter":
                needs[f"POST {_path('queues', dead)}/{verb}"] = [Step("purge_queue", dead)]
    return needs


def _path(section: str, name: str) -> str:
    return f"/api/{section}/{quote(name, safe='', errors='replace')}"


def steps_of(needs: Needs) -> list[Step]:
    """The steps to ask the node about."""
    return [step for steps in needs.values() for step in steps]


def refused_offers(needs: Needs, refused: set[Step]) -> list[str]:
    """`refused` is the node's answer."""
    return [offer for offer, steps in needs.items() if refused.issuperset(steps)]
