"""Consumer groups: members, lag and resets."""

from contextlib import suppress
from dataclasses import asdict

from quorumlog.aio.activity.admin import ask_activity
from quorumlog.descriptions import MemberDescription
from quorumlog.errors import NotAuthorized, OffsetOutOfRange
from quorumlog.node.web.accounts import TIMEOUT, Account
from quorumlog.node.web.arguments import OFFSET_MAX, Arguments, Json, whole_number
from quorumlog.node.web.errors import invalid
from quorumlog.proto import activity_pb2 as ap
from quorumlog.tools.forms.positions import Position, choose_offsets, lookup_for


async def list_all(account: Account, arguments: Arguments) -> Json:
    """Return the groups, the largest lag first. Lag is null for a user who may not describe the cluster."""
    with suppress(NotAuthorized):
        snapshot = await account.monitor.snapshot()
        described = snapshot.sample.examination.coordinated.groups
        rows = (asdict(row) | {"state": described[row.group].state} for row in snapshot.view.groups)
        return {"groups": arguments.page(rows, "group"), "complete": snapshot.view.has_all_groups}
    groups = await account.client.groups.list(timeout=TIMEOUT)
    rows = (asdict(group) | {"lag": None, "missed": None, "records_per_second": None} for group in groups)
    return {"groups": arguments.page(rows, "group"), "complete": True}


async def describe(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a group's members and offsets."""
    group = await account.client.groups.describe(name, timeout=TIMEOUT)
    request = ap.ActivityRequest(consumers=True, group=name)
    answers = await ask_activity(account.cluster, request, TIMEOUT) if group.members else []
    addresses = {one.tag: one.client.address for answer in answers for one in answer.consumers}
    return {
        "group": name,
        "state": group.state,
        "lag": group.lag,
        "missed": group.missed,
        "topics": sorted({one.topic for one in group.offsets}),
        "members": arguments.page(_member(one) | {"address": addresses.get(one.member_id)} for one in group.members),
        "offsets": arguments.page(map(asdict, group.offsets)),
    }


def _member(member: MemberDescription) -> Json:
    owned: dict[str, list[int]] = {}
    for topic, partition in sorted(member.owned):
        owned.setdefault(topic, []).append(partition)
    return {"member_id": member.member_id, "client_id": member.client_id, "protocol": member.protocol, "owned": owned}


async def reset(account: Account, arguments: Arguments, name: str) -> Json:
    """Set the offsets in one topic: `to` a position, or to the exact `offsets` of a preview."""
    client = account.client
    topic = arguments.text("topic")
    dry_run = arguments.flag("dry_run")
    if exact := arguments.mapping("offsets"):
        targets = [
            (Position(offset=whole_number("an offset", offset, 0, OFFSET_MAX)), [whole_number("a partition", number)])
            for number, offset in exact.items()
        ]
    else:
        only = arguments.number("partition")
        targets = [(arguments.position("to"), [] if only is None else [only])]
    group = await client.groups.describe(name, timeout=TIMEOUT)
    known = await client.offsets(topic, at=lookup_for(targets[0][0]), timeout=TIMEOUT)
    ends = await client.offsets(topic, at="latest", timeout=TIMEOUT)
    offsets: dict[int, int] = {}
    try:
        for to, partitions in targets:
            offsets |= choose_offsets(topic, to, partitions, known, ends)
    except OffsetOutOfRange as error:
        raise invalid(error.message, "choose an offset in that range, or a single partition") from None
    if not dry_run:
        await client.groups.reset(name, topic, to=offsets, timeout=TIMEOUT)
    before = {one.partition: one.offset for one in group.offsets if one.topic == topic}
    changes = [
        {"partition": number, "before": before.get(number), "after": offset, "lag_after": ends[number] - offset}
        for number, offset in offsets.items()
    ]
    return {"group": name, "topic": topic, "dry_run": dry_run, "offsets": offsets, "changes": changes}


async def delete(account: Account, _: Arguments, name: str) -> Json:
    """Delete a group that has no members."""
    await account.client.groups.delete(name, timeout=TIMEOUT)
    return {"group": name, "deleted": True}
