"""Exchanges and policies."""

from starlette.responses import Response

from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import NUMBER_MAX, Json
from quorumlog.console.errors import invalid
from quorumlog.console.rabbitmq.call import ManagementCall, arguments_to_store, deleted, exchange_name, first, put


async def list_exchanges(call: ManagementCall, vhost: str | None = None) -> list[Json]:
    """All exchanges, or those of a virtual host."""
    fields = "name", "vhost", "type", "durable", "auto_delete", "internal", "arguments"
    return [
        {field: getattr(one, field) for field in fields} | ({"policy": one.policy} if one.policy else {})
        for one in (await call.topology(vhost)).exchanges
        if vhost in (None, one.vhost)
    ]


async def get_exchange(call: ManagementCall, vhost: str, name: str) -> Json:
    """One exchange."""
    return first(one for one in await list_exchanges(call, vhost) if one["name"] == exchange_name(name))


async def put_exchange(call: ManagementCall, vhost: str, name: str) -> Response:
    """Declare an exchange."""
    body = await call.body()
    created = await call.client.amqp.declare_exchange(
        name,
        body.text("type", "direct"),
        durable=body.flag("durable"),
        auto_delete=body.flag("auto_delete"),
        internal=body.flag("internal"),
        arguments=arguments_to_store(body),
        vhost=vhost,
        timeout=TIMEOUT,
    )
    return put(created)


async def delete_exchange(call: ManagementCall, vhost: str, name: str) -> None:
    """Delete an exchange with its bindings."""
    unused = call.query.flag("if-unused")
    deleted(await call.client.amqp.delete_exchange(name, if_unused=unused, vhost=vhost, timeout=TIMEOUT))


async def list_policies(call: ManagementCall, vhost: str | None = None) -> list[Json]:
    """All policies, or those of a virtual host."""
    fields = "vhost", "name", "pattern", "definition", "priority"
    return [
        {field: getattr(one, field) for field in fields} | {"apply-to": one.apply_to}
        for one in (await call.topology(vhost)).policies
        if vhost in (None, one.vhost)
    ]


async def get_policy(call: ManagementCall, vhost: str, name: str) -> Json:
    """One policy."""
    return first(one for one in await list_policies(call, vhost) if one["name"] == name)


async def put_policy(call: ManagementCall, vhost: str, name: str) -> Response:
    """Create or replace a policy."""
    body = await call.body()
    pattern = body.present("pattern")
    definition = body.mapping("definition")
    priority = body.given.get("priority") or 0
    if type(priority) is not int or abs(priority) > NUMBER_MAX:
        raise invalid(f"priority must be a whole number of at most {NUMBER_MAX:,}, not {priority!r:.40}")
    created = await call.client.amqp.set_policy(
        name,
        pattern,
        definition,
        apply_to=body.text("apply-to", "all"),
        priority=priority,
        vhost=vhost,
        timeout=TIMEOUT,
    )
    return put(created)


async def delete_policy(call: ManagementCall, vhost: str, name: str) -> None:
    """Delete a policy."""
    deleted(await call.client.amqp.delete_policy(name, vhost=vhost, timeout=TIMEOUT))
