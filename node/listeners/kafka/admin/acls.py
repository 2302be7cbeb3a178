"""DescribeAcls, CreateAcls and DeleteAcls. Kafka has no exchanges, so their ACLs are neither shown nor deleted."""

from collections.abc import Iterator
from typing import Final

from quorumlog.common.acls import OPERATIONS, WILDCARD
from quorumlog.node.api.context import ITEM_BYTES
from quorumlog.node.api.security import SecurityApi
from quorumlog.node.listeners.kafka.admin.batch import ItemFailed, check, result_of
from quorumlog.node.listeners.kafka.call import Api, Call
from quorumlog.node.listeners.kafka.codec import Message
from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.security.decisions import check_acl
from quorumlog.proto import client_pb2 as pb

_ANY: Final = 1
_MATCH = 2
_LITERAL = 3
_PREFIXED = 4
_DENY = 2
_ALLOW = 3
_RESOURCE_TYPES: Final = dict(enumerate(("topic", "group", "cluster", "transactional-id"), 2))
_OPERATIONS: Final = dict(enumerate(OPERATIONS, 2))
_CODES: Final = {name: code for names in (_RESOURCE_TYPES, _OPERATIONS) for code, name in names.items()}
_CLUSTER: Final = "kafka-cluster"
_USER: Final = "User:"


def _from_kafka(item: Message) -> pb.Acl:
    kind = _RESOURCE_TYPES.get(item["resource_type"])
    name = item["resource_name"]
    pattern = item["resource_pattern_type"]
    if not item["principal"].startswith(_USER):
        raise ItemFailed(Code.INVALID_REQUEST, "write the principal as User:NAME")
    if item["host"] != WILDCARD:
        raise ItemFailed(Code.INVALID_REQUEST, "ACLs for single hosts are not supported: use the host *")
    if pattern not in (_LITERAL, _PREFIXED) or item["permission_type"] not in (_DENY, _ALLOW):
        raise ItemFailed(Code.INVALID_REQUEST, "an ACL must be LITERAL or PREFIXED, and ALLOW or DENY")
    acl = pb.Acl(
        principal=item["principal"].removeprefix(_USER),
        operation=_OPERATIONS.get(item["operation"], str(item["operation"])),
        resource_type=kind or str(item["resource_type"]),
        name=WILDCARD if (kind, name) == ("cluster", _CLUSTER) else name,
        prefixed=pattern == _PREFIXED,
        deny=item["permission_type"] == _DENY,
    )
    check(check_acl(acl) or pb.Error())
    return acl


def _to_kafka(response: pb.DescribeSecurityResponse) -> Iterator[tuple[pb.Acl, Message]]:
    for acl in response.state.acls:
        if acl.resource_type in _CODES:
            row = {
                "resource_type": _CODES[acl.resource_type],
                "resource_name": _CLUSTER if acl.resource_type == "cluster" else acl.name,
                "pattern_type": _PREFIXED if acl.prefixed else _LITERAL,
                "principal": _USER + acl.principal,
                "host": WILDCARD,
                "operation": _CODES[acl.operation],
                "permission_type": _DENY if acl.deny else _ALLOW,
            }
            yield acl, row


def _matches(wanted: Message, row: Message) -> bool:
    fields = ["resource_type_filter", "principal_filter", "host_filter", "operation", "permission_type"]
    name = wanted["resource_name_filter"]
    own = row["resource_name"]
    if wanted["pattern_type_filter"] != _MATCH:
        fields += ["pattern_type_filter", "resource_name_filter"]
    elif name is not None and not (name.startswith(own) if row["pattern_type"] == _PREFIXED else own in (name, "*")):
        return False
    return all(wanted[field] in (None, _ANY, row[field.removesuffix("_filter")]) for field in fields)


def _describe(call: Call) -> None:
    def answer(response: pb.DescribeSecurityResponse) -> None:
        resources: dict[tuple[object, ...], Message] = {}
        for _, row in _to_kafka(response):
            if _matches(call.request, row):
                resource = {key: row.pop(key) for key in ("resource_type", "resource_name", "pattern_type")}
                resources.setdefault(tuple(resource.values()), resource | {"acls": []})["acls"].append(row)
        call.reply(result_of(response.error) | {"resources": list(resources.values())})

    SecurityApi(call.api).describe(call.context, pb.DescribeSecurityRequest(), call.then(answer))


def _create(call: Call) -> None:
    request = pb.AlterSecurityRequest()
    invalid = {}
    items = call.request["creations"]
    for position, item in enumerate(items):
        try:
            request.add_acls.append(_from_kafka(item))
        except ItemFailed as failure:
            invalid[position] = failure.result

    def answer(response: pb.AlterSecurityResponse) -> None:
        call.reply({"results": [invalid.get(position, result_of(response.error)) for position in range(len(items))]})

    SecurityApi(call.api).alter(call.context, request, call.then(answer))


def _delete(call: Call) -> None:
    api = SecurityApi(call.api)
    filters = call.request["filters"]
    results: list[Message] = []

    def remove(found: pb.DescribeSecurityResponse) -> Iterator[None]:
        if found.error.code:
            answer(found)
            return
        request = pb.AlterSecurityRequest()
        left = dict(enumerate(_to_kafka(found)))
        call.context.reservation.hold(len(left) * ITEM_BYTES)
        for wanted in filters:  # an ACL is listed under its first filter only, which bounds the response
            matching = [left.pop(number) for number, (_, row) in list(left.items()) if _matches(wanted, row)]
            request.remove_acls.extend(acl for acl, _ in matching)
            results.append({"matching_acls": [row for _, row in matching]})
            yield
        api.alter(call.context, request, call.then(answer))

    def answer(response: pb.AlterSecurityResponse | pb.DescribeSecurityResponse) -> None:
        call.reply({"filter_results": [result_of(response.error)] * len(filters) if response.error.code else results})

    api.describe(call.context, pb.DescribeSecurityRequest(), call.then(lambda found: call.run(remove(found))))


_FILTER: Final = """
    resource_type_filter int8
    resource_name_filter string null
    pattern_type_filter int8 1+ default=3
    principal_filter string null
    host_filter string null
    operation int8
    permission_type int8
"""

APIS: Final = (
    Api(
        key=29,
        name="DescribeAcls",
        versions=(0, 3),
        flexible_from=2,
        request=_FILTER,
        response="""
            throttle_time_ms int32
            error_code int16
            error_message string null
            resources []
                resource_type int8
                resource_name string
                pattern_type int8 1+
                acls []
                    principal string
                    host string
                    operation int8
                    permission_type int8
        """,
        handle=_describe,
    ),
    Api(
        key=30,
        name="CreateAcls",
        versions=(0, 3),
        flexible_from=2,
        request="""
            creations []
                resource_type int8
                resource_name string
                resource_pattern_type int8 1+ default=3
                principal string
                host string
                operation int8
                permission_type int8
        """,
        response="""
            throttle_time_ms int32
            results []
                error_code int16
                error_message string null
        """,
        handle=_create,
    ),
    Api(
        key=31,
        name="DeleteAcls",
        versions=(0, 3),
        flexible_from=2,
        request="filters []" + _FILTER,
        response="""
            throttle_time_ms int32
            filter_results []
                error_code int16
                error_message string null
                matching_acls []
                    error_code int16
                    error_message string null
                    resource_type int8
                    resource_name string
                    pattern_type int8 1+
                    principal string
                    host string
                    operation int8
                    permission_type int8
        """,
        handle=_delete,
    ),
)
