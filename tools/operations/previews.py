"""What a call would destroy, as the command line and the console show it, and how a user confirms that.

A confirmation covers what was shown, and nothing that has appeared or grown since. A number alone covers only messages
that the call does not name.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from quorumlog.common.text import and_more, first_few
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.notation.confirmation import Confirmation
from quorumlog.tools.notation.descriptions import periods_text
from quorumlog.tools.notation.settings import differences

Loss = pb.Loss

GROWTH_ALLOWED: Final = 3
"""A confirmation that was outgrown is offered again with room for this many times its growth. Otherwise nothing could
be confirmed on a busy topic."""
OWNERS_COUNTED_MAX: Final = 20
"""For more owners than this, a code bounds the sum of their messages, so that it stays short enough to pass on."""
LINES_PER_KIND_MAX: Final = 20
"""Of more losses of one kind, only the `_LARGEST_SHOWN` get a line, so that they do not bury those of another kind."""
_LARGEST_SHOWN: Final = 5
_SHOWN_IN_ERROR: Final = 5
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
    """A call would destroy more than it names, or than the user has confirmed."""

    def __init__(self, message: str, hint: str, shown: dict[str, Any]) -> None:
        super().__init__(message, hint=hint, code="CONFIRMATION_REQUIRED")
        self.shown = shown
        """As `Preview.offer`, always with a code in `confirm`."""


@dataclass(frozen=True, slots=True)
class Preview:
    """A call, and the node's answer about it."""

    call: pb.PreviewLossRequest
    rows: Sequence[Loss]
    subject: object = None
    """What else the user has seen of the thing that goes. Its `repr` must be the same when the confirmation is used."""
    consequences: Sequence[str] = ()
    """Sentences on what else follows, such as the programs that stop. They destroy nothing, so no code covers them."""

    @property
    def losses(self) -> list[Loss]:
        """Without the readers that would lose nothing. What the call does not name comes first."""
        real = (row for row in self.rows if row.count or row.kind in (Loss.UNKNOWN, Loss.GUARDED))
        return sorted(real, key=lambda row: row.is_named)

    @property
    def is_harmless(self) -> bool:
        """Whether it destroys nothing that a code could cover."""
        return not self.losses and self.subject is None

    @property
    def code(self) -> str:
        """What confirms this, and no more."""
        return self._code_with(room=0)

    @property
    def confirmation(self) -> str | None:
        """The `code` if the call needs it; None if it destroys only what it names."""
        return self.code if self._unnamed() else None

    def to_json(self) -> dict[str, Any]:
        """Return the keys that every dry run and refusal has."""
        losses = [_row_json(row) for row in self.losses]
        shown = {"losses": losses, "differences": self._differences(), "confirm": self.confirmation}
        return shown | ({"consequences": list(self.consequences)} if self.consequences else {})

    def offer(self, earlier: str | None) -> dict[str, Any]:
        """Like `to_json`, with the code for a question in `exactly`. It has `room` if the `earlier` one is outgrown."""
        growth = None if earlier is None else self._growth(Confirmation.parse(earlier, "confirm={}"))
        room = GROWTH_ALLOWED * (growth or 0)
        code = self._code_with(room)
        return self.to_json() | {"exactly": code} | ({"confirm": code, "room": room} if room else {})

    def require(self, given: str | None, option: str) -> None:
        """Raise NotConfirmed unless the call may be made. `option` shows how to confirm, with {} for the value."""
        confirmed = None if given is None else Confirmation.parse(given, option)
        if self._is_allowed(confirmed):
            return
        shown = self.offer(given)
        shown["confirm"] = shown["exactly"]
        advice = "to destroy that"
        listed = self.losses
        if confirmed is None:
            reason = "this would destroy more than it names"
            advice = "to destroy that too"
            listed = self._unnamed()
        elif room := shown.get("room"):
            reason = "this would now destroy more than was confirmed"
            advice = f"to destroy that, and up to {room:,} more in each count in case more arrive"
        else:
            reason = "the confirmation does not cover what this would destroy now"
        texts = "; ".join(map(sentence, listed[:_SHOWN_IN_ERROR])) + and_more(len(listed) - _SHOWN_IN_ERROR)
        message = f"nothing was changed, because {reason}{texts and ': '}{texts}"
        hint = f"{advice}, add {option.format(shown['confirm'])}"
        raise NotConfirmed(message + periods_text(self.call.alter_topic.set), hint, shown)

    def _differences(self) -> list[dict[str, Any]]:
        """The settings in effect that change. What a policy reaches comes before the policy, which the user knows."""
        changes = (row for row in self.rows if row.kind == Loss.CHANGE)
        return [
            {"owner": _owner_kind(row), "name": row.name, "setting": setting, "old": old, "new": new}
            for row in sorted(changes, key=lambda row: row.owner == Loss.POLICY)
            for setting, old, new in differences(row.before, row.after)
        ]

    def _is_allowed(self, confirmed: Confirmation | None) -> bool:
        if confirmed is None:
            return not self._unnamed()
        if self._message_count() > confirmed.total:
            return False
        if confirmed.digest is None:
            return all(row.kind in _MESSAGES for row in self._unnamed())
        changes_policy = any(row.owner == Loss.POLICY for row in self.rows)
        return (self.is_harmless and not changes_policy) or self._growth(confirmed) == 0

    def _growth(self, confirmed: Confirmation) -> int | None:
        """By how much a count exceeds its limit, at most. None if the confirmation is for something else."""
        counts = self._counts()
        if confirmed.digest != self._digest() or len(confirmed.limits) != len(counts):
            return None
        return max([0, *(count - limit for count, limit in zip(counts, confirmed.limits, strict=True))])

    def _code_with(self, room: int) -> str:
        total = self._message_count() + room * sum(row.kind in _MESSAGES and not row.is_named for row in self.rows)
        return str(Confirmation(total, self._digest(), tuple(count + room for count in self._counts())))

    def _counts(self) -> list[int]:
        """The counts of messages, in a fixed order. A job that begins to retry is no new one."""
        rows = [row for row in self.rows if row.kind in _MESSAGES]
        is_summed = len({_lasting_name(row) for row in rows}) > OWNERS_COUNTED_MAX
        counts = Counter[tuple[int, int, str, str]]()
        for row in rows:
            kind = Loss.JOBS if row.kind == Loss.RETRYING else row.kind
            name, topic = ("", "") if is_summed else (_lasting_name(row), row.topic)
            counts[kind, row.owner, name, topic] += row.count
        return [counts[key] for key in sorted(counts)]

    def _unnamed(self) -> list[Loss]:
        return [row for row in self.losses if not row.is_named]

    def _message_count(self) -> int:
        """What readers lose to a retention is among its records, and is not counted again."""
        kinds = (Loss.RECORDS,) if self.call.HasField("alter_topic") else _MESSAGES
        return sum(row.count for row in self._unnamed() if row.kind in kinds)

    def _digest(self) -> str:
        """It includes the readers that lose nothing just now, so that it stays the same while they work.

        It includes the changed settings only of policies and of those with a loss, since queues come and go.
        """
        at_stake = [row for row in self.rows if row.kind != Loss.CHANGE]
        owners = {
            (row.kind, row.owner, _lasting_name(row), row.topic, _fixed_count(row), _fate(row)) for row in at_stake
        }
        names = {(_owner_kind(row), _lasting_name(row)) for row in at_stake}
        changed = [
            one for one in self._differences() if one["owner"] == "policy" or (one["owner"], one["name"]) in names
        ]
        call = pb.PreviewLossRequest()
        call.CopyFrom(self.call)
        for field in ("delete_records", "reset_group"):
            if call.WhichOneof("call") == field:  # a time or "end" means other offsets at each run
                getattr(call, field).ClearField("by_partition")
        seen = ascii((sorted(owners), changed, self.subject))
        return sha256(call.SerializeToString(deterministic=True) + seen.encode()).hexdigest()[:6]


def sentence(row: Loss) -> str:
    """Such as "10 open jobs of queue 'invoices'"."""
    if row.kind == Loss.UNKNOWN:
        return f"an unknown amount{f' of {_owner(row)}' if row.name else ''}: {row.reason}"
    if row.kind == Loss.GUARDED:
        topic = f" in topic {row.topic!r}" if row.topic else ""
        what = "messages" if row.owner == Loss.QUEUE else "guarded data"
        return f"{what} of {_owner(row)}{topic}: {row.reason}"
    is_backlog = row.is_named and row.kind in (Loss.UNREAD, Loss.UNARCHIVED)  # the records themselves stay
    is_sum = not row.name and row.kind == Loss.UNREAD and row.owner == Loss.GROUP
    template = (_BACKLOG if is_backlog else _COUNTED[row.kind]) + ", added up over all such groups" * is_sum
    text = template.format(
        count=f"{_PRECISIONS[row.precision]}{row.count:,}",
        s="" if row.count == 1 else "s",
        owner=_owner(row),
        topic=f" of topic {row.topic!r}" if row.topic else "",
    )
    return text + row.reason


def _lasting_name(row: Loss) -> str:
    """A code covers all transient queues as one. Otherwise none would hold while clients connect and leave."""
    return "" if row.is_transient else row.name


def _fixed_count(row: Loss) -> int:
    """A count that must be the same when a code is used."""
    return 0 if row.kind in _MESSAGES or row.is_transient else row.count


def _fate(row: Loss) -> str:
    """When or how a counted loss happens. The reason for an unknown amount may change from one try to the next."""
    return "" if row.kind == Loss.UNKNOWN else row.reason


def _owner_kind(row: Loss) -> str:
    return Loss.Owner.Name(row.owner).lower()


def _owner(row: Loss) -> str:
    if row.owner == Loss.MQTT_SESSIONS:
        return "the selected MQTT sessions" if row.is_named else "an MQTT session"
    kind = _owner_kind(row)
    return f"{kind} {row.name!r}" if row.name else f"some {kind} that this user may not describe"


def _row_json(row: Loss) -> dict[str, Any]:
    return {
        "kind": Loss.Kind.Name(row.kind).lower(),
        "owner": _owner_kind(row),
        "name": row.name or None,
        "topic": row.topic or None,
        "count": None if row.kind in (Loss.UNKNOWN, Loss.GUARDED) else row.count,
        "precision": Loss.Precision.Name(row.precision).lower(),
        "named": row.is_named,
        "dead_lettered": row.is_dead_lettered,
        "text": sentence(row),
    }


def loss_lines(shown: dict[str, Any]) -> list[str]:
    """Return the losses in a preview's JSON as lines, to follow "would". Of many alike, the largest get their own."""
    alike = defaultdict[tuple[str, str, str], list[dict[str, Any]]](list)
    for row in shown["losses"]:
        alike[_verb(row), row["kind"], row["owner"]].append(row)
    lines = []
    for (verb, kind, owner), rows in alike.items():
        listed_count = len(rows)
        if listed_count > LINES_PER_KIND_MAX:
            listed_count = _LARGEST_SHOWN
            rows.sort(key=lambda row: row["count"] or 0, reverse=True)
        lines += [f"{verb}: {row['text']}" for row in rows[:listed_count]]
        if rest := rows[listed_count:]:
            has_messages = Loss.Kind.Value(kind.upper()) in _MESSAGES
            total = f", with {sum(row['count'] for row in rest):,} more in all" if has_messages else ""
            lines.append(f"{verb}: the like for {len(rest):,} more {_plural(owner, len(rest))}{total}")
    return lines


def _plural(owner: str, count: int) -> str:
    return owner if count == 1 else "policies" if owner == "policy" else f"{owner}s"


def _verb(row: dict[str, Any]) -> str:
    if row["dead_lettered"]:
        return "dead-letter"
    return "put at risk" if row["kind"] == "guarded" and row["owner"] != "topic" else "destroy"


def change_rows(shown: dict[str, Any]) -> list[dict[str, str | None]]:
    """Return the differences in a preview's JSON as a table. Those that several queues share take one row."""
    owners = defaultdict[tuple[str, str, str | None, str | None], list[str]](list)
    for one in shown["differences"]:
        owners[one["owner"], one["setting"], one["old"], one["new"]].append(one["name"])
    return [
        {"of": f"{_plural(kind, len(names))} {first_few(names)}", "setting": setting, "old": old, "new": new}
        for (kind, setting, old, new), names in owners.items()
    ]


def for_forms(shown: dict[str, Any]) -> dict[str, Any]:
    """Add to a `Preview.offer` the console's sentences, and the fields that it sends if the user agrees."""
    effects = [f"Would {line}" for line in loss_lines(shown)]
    effects += shown.get("consequences", ())
    if "room" in shown:
        effects.append(f"In case more arrive, this also confirms up to {shown['room']:,} more in each count.")
    changes = {"changes": change_rows(shown)} if shown["differences"] else {}
    return shown | changes | {"effects": effects, "confirmed": {"confirm": shown["exactly"]}}
