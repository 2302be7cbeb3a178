"""Exports and imports definitions."""

from functools import partial

from quorumlog.common.text import FILE_BYTES_MAX
from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json, read_body
from quorumlog.console.errors import invalid
from quorumlog.console.rabbitmq.call import ManagementCall
from quorumlog.tools.definitions.document import parse
from quorumlog.tools.definitions.transfer import carry_out, export_definitions, plan_import
from quorumlog.util.threads import in_thread


async def download(call: ManagementCall, vhost: str | None = None) -> Json:
    """Export the definitions of the cluster, or of one virtual host."""
    if vhost is not None:
        await call.topology(vhost)
    return await export_definitions(call.client, vhost, TIMEOUT)


async def upload(call: ManagementCall, vhost: str | None = None) -> Json | None:
    """Answer 204 as RabbitMQ does, or the report if something was left out."""
    await call.client.acls.export_state(timeout=TIMEOUT)  # only for administrators, as on RabbitMQ
    if vhost is not None:
        await call.topology(vhost)
    data = await read_body(call.request, FILE_BYTES_MAX, any_type="origin" not in call.request.headers)
    plan = await plan_import(call.client, await in_thread(partial(parse, data)), vhost, TIMEOUT)
    await carry_out(call.client, plan, TIMEOUT)
    if plan.refused:
        raise invalid(f"all but {len(plan.refused)} were imported; the first refusal is of {plan.refused[0]}")
    return plan.report() if plan.skipped or plan.partial else None
