"""What a call would destroy, as the command line and the console show it, and how a user confirms that.

A confirmation is `LIMIT-DIGEST`, such as `10-3fa9c1`. The digest stands for the call and for whom it hurts, and the
limit for how many messages it may take beyond what it names. So it covers nothing that has appeared since it was shown.
A limit alone covers messages only.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from quorumlog.common.text import and_more
from quorumlog.errors import InvalidRequest, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.notation.descriptions import periods_text

Loss = pb.Loss

GROWTH_ALLOWED: Final = 3
"""A confirmation that was outgrown is offered again with room for this many times its growth. Otherwise nothing could
be confirmed on a busy topic."""
_SHOWN_IN_ERROR: Final = 5
_CONFIRMATION: Final = re.compile(r"([0-9]{1,19})(?:-([0-9a-f]{6}))?")
_MESSAGES: Final = (Loss.RECORDS, Loss.JOBS, Loss.RETRYING, Loss.UNREAD, Loss.UNARCHIVED, Loss.DELAYED)
"""The kinds whose counts change while the cluster works."""
_COUNTED: Final = {
    Loss.RECORDS: "{count} record{s} of {owner}",
    Loss.JOBS: "{count} open job{s} of {owner}",
    Loss.RETRYING: "{count} retrying job{s} of {owner}",
    Loss.UNREAD: "{count} record{s}{topic} that {owner} has not read",
    Loss.UNARCHIVED: "{count} record{s}{topic} that {owner} still lacks",
    Loss.SCHEDULES: "{count} schedule{s} of {owner}",
    Loss.DELAYED: "{count} delayed message{s} of {owner}",
    Loss.BINDINGS: "{count} binding{s} of {owner}",
    Loss.DEFINITION: "{owner}",
    Loss.DEAD_LETTER_ROUTE: "the dead-letter route of {owner}",
    Loss.ALTERNATE_ROUTE: "the route from {owner} to its alternate exchange",
}
_BACKLOG: Final = "a backlog of {owner}: {count} record{s}{topic}"
_PRECISIONS: Final = {Loss.EXACT: "", Loss.AT_MOST: "up to ", Loss.ABOUT: "about "}


class NotConfirmed(QuorumlogError):
    """A call would destroy more than it names, and the user has not confirmed that."""

    def __init__(self, message: str, hint: str, shown: dict[str, Any]) -> None:
        super().__init__(message, hint=hint, code="CONFIRMATION_REQUIRED")
        self.shown = shown
        """As `Preview.to_json`, with the confirmation that is offered. If that allows more, `room` says how many."""


@dataclass(frozen=True, slots=True)
class Preview:
    """A call, and the node's answer about it."""

    call: pb.PreviewLossRequest
    rows: Sequence[Loss]

    @property
    def losses(self) -> list[Loss]:
        """Without the readers that would lose nothing. What the call does not name comes first."""
        real = (row for row in self.rows if row.count or row.kind in (Loss.UNKNOWN, Loss.GUARDED))
        return sorted(real, key=lambda row: row.is_named)

    @property
    def confirmation(self) -> str | None:
        """What confirms exactly this; None if the call destroys only what it names."""
        return f"{self._message_count()}-{self._digest()}" if self._unnamed() else None

    def to_json(self) -> dict[str, Any]:
        """Return the keys that every dry run and refusal has."""
        return {"losses": [_row_json(row) for row in self.losses], "confirm": self.confirmation}

    def require(self, given: str | None, option: str) -> None:
        """Raise NotConfirmed unless the call may be made. `option` shows how to confirm, with {} for the value."""
        limit, digest = _parse(given, option)
        if not (unnamed := self._unnamed()):
            return
        count = self._message_count()
        is_same = digest == self._digest() or (digest is None and all(row.kind in _MESSAGES for row in unnamed))
        if limit is not None and is_same and count <= limit:
            return
        shown = self.to_json()
        advice = "to destroy that too"
        if limit is None:
            reason = "this would destroy more than it names"
        elif is_same and digest is not None:
            reason = f"this would now destroy {count:,} messages, not {limit:,}"
            room = count + GROWTH_ALLOWED * (count - limit)
            shown |= {"confirm": f"{room}-{digest}", "room": room}
            advice = f"to destroy up to {room:,}, in case more arrive"
        else:
            reason = "the confirmation does not cover what this would destroy now"
        listed = "; ".join(map(sentence, unnamed[:_SHOWN_IN_ERROR])) + and_more(len(unnamed) - _SHOWN_IN_ERROR)
        message = f"nothing was changed, because {reason}: {listed}{periods_text(self.call.alter_topic.set)}"
        raise NotConfirmed(message, f"{advice}, add {option.format(shown['confirm'])}", shown)

    def _unnamed(self) -> list[Loss]:
        return [row for row in self.losses if not row.is_named]

    def _message_count(self) -> int:
        """What readers lose to a retention is among its records, and is not counted again."""
        kinds = (Loss.RECORDS,) if self.call.HasField("alter_topic") else _MESSAGES
        return sum(row.count for row in self._unnamed() if row.kind in kinds)

    def _digest(self) -> str:
        """It includes the readers that lose nothing just now, so that it stays the same while they work."""
        owners = {
            (row.kind, row.owner, row.name, row.topic, 0 if row.kind in _MESSAGES else row.count)
            for row in self.rows
            if not row.is_named
        }
        call = pb.PreviewLossRequest()
        call.CopyFrom(self.call)
        for field in ("delete_records", "reset_group"):
            if call.WhichOneof("call") == field:  # a time or "end" means other offsets at each run
                getattr(call, field).ClearField("by_partition")
        return sha256(call.SerializeToString(deterministic=True) + ascii(sorted(owners)).encode()).hexdigest()[:6]


def _parse(given: str | None, option: str) -> tuple[int | None, str | None]:
    """Return the limit and the digest."""
    if given is None:
        return None, None
    if (match := _CONFIRMATION.fullmatch(given.strip())) is None:
        hint = f"copy it from the refusal or a dry run; it looks like {option.format('10-3fa9c1')}"
        raise InvalidRequest(f"{given[:40]!r} is not a confirmation", hint=hint)
    return int(match[1]), match[2]


def sentence(row: Loss) -> str:
    """Such as "10 open jobs of queue 'invoices'"."""
    if row.kind == Loss.UNKNOWN:
        return f"an unknown amount{f' of {_owner(row)}' if row.name else ''}: {row.reason}"
    if row.kind == Loss.GUARDED:
        return f"guarded data of {_owner(row)}: {row.reason}"
    is_backlog = row.is_named and row.kind in (Loss.UNREAD, Loss.UNARCHIVED)  # the records themselves stay
    is_sum = not row.name and row.kind == Loss.UNREAD and row.owner == Loss.GROUP
    template = (_BACKLOG if is_backlog else _COUNTED[row.kind]) + ", added up over all such groups" * is_sum
    return template.format(
        count=f"{_PRECISIONS[row.precision]}{row.count:,}",
        s="" if row.count == 1 else "s",
        owner=_owner(row),
        topic=f" of topic {row.topic!r}" if row.topic else "",
    )


def _owner(row: Loss) -> str:
    if row.owner == Loss.MQTT_SESSIONS:
        return "an MQTT session"
    kind = Loss.Owner.Name(row.owner).lower()
    return f"{kind} {row.name!r}" if row.name else f"some {kind} that this user may not describe"


def _row_json(row: Loss) -> dict[str, Any]:
    return {
        "kind": Loss.Kind.Name(row.kind).lower(),
        "owner": Loss.Owner.Name(row.owner).lower(),
        "name": row.name or None,
        "topic": row.topic or None,
        "count": None if row.kind in (Loss.UNKNOWN, Loss.GUARDED) else row.count,
        "precision": Loss.Precision.Name(row.precision).lower(),
        "named": row.is_named,
        "text": sentence(row),
    }


def for_forms(shown: dict[str, Any]) -> dict[str, Any]:
    """Add to a preview's JSON the sentences that the console shows, and the fields that it sends if the user agrees."""
    effects = [f"Would destroy: {row['text']}" for row in shown["losses"]]
    if "room" in shown:
        effects.append(f"More keep arriving, so this confirms up to {shown['room']:,} messages.")
    return shown | {"effects": effects, "confirmed": {"confirm": shown["confirm"]} if shown["confirm"] else {}}
