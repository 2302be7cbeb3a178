"""Draws a view to fit the terminal, with rich. Names are drawn as `Text`, never read as markup."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from rich.console import Console, ConsoleOptions, RenderResult
from rich.live import Live
from rich.text import Text

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.common.text import size
from quorumlog.tools.diagnosis.queues import QueueRow
from quorumlog.tools.diagnosis.traffic import Traffic
from quorumlog.tools.diagnosis.view import GroupRow, NodeRow, TopicRow, Verdict, View

_BADGES: Final = {
    "": "bold black on green",
    "INFO": "bold black on cyan",
    "WARNING": "bold black on yellow",
    "PROBLEM": "bold bright_white on red",
}
_BAD: Final = "bold red"
_UNUSUAL: Final = "bold yellow"
_GAP: Final = "  "
_NAME_WIDTH_MAX: Final = 32
_UNLIMITED: Final = 1 << 16


@dataclass(frozen=True, slots=True)
class _Column:
    """A table column. If not all fit, those with the highest `rank` are left out."""

    title: str
    rank: int
    is_name: bool = False


_NODES: Final = (
    _Column("NODE", 0),
    _Column("ADDRESS", 5, is_name=True),
    _Column("STATE", 0, is_name=True),
    _Column("LEADS", 2),
    _Column("REPLICAS", 9),
    _Column("RECORDS/S", 1),
    _Column("BYTES/S", 6),
    _Column("ACK P50", 7),
    _Column("ACK P99", 3),
    _Column("STORED", 8),
    _Column("DISK FREE", 4),
)
_TOPICS: Final = (
    _Column("TOPIC", 0, is_name=True),
    _Column("PARTITIONS", 4),
    _Column("NO LEADER", 1),
    _Column("UNDER-REPLICATED", 3),
    _Column("RECORDS/S", 2),
    _Column("SIZE/REPLICA", 5),
)
_QUEUES: Final = (
    _Column("QUEUE", 0, is_name=True),
    _Column("READY", 0),
    _Column("LEASED", 3),
    _Column("DELAYED", 4),
    _Column("DEAD", 2),
    _Column("WORKERS", 5),
    _Column("OLDEST", 1),
)
_GROUPS: Final = (_Column("GROUP", 0, is_name=True), _Column("MEMBERS", 1), _Column("LAG", 0), _Column("RECORDS/S", 2))


@dataclass(frozen=True, slots=True)
class Frame:
    """A view as rich draws it, anew for each size of the terminal."""

    view: View

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield from lines_of(self.view, options.max_width, options.height or _UNLIMITED)


def can_redraw() -> bool:
    """Return whether the output is a terminal on which one frame can replace another."""
    console = Console()
    return console.file.isatty() and not console.is_dumb_terminal


@contextmanager
def whole_terminal() -> Iterator[Callable[[View], None]]:
    """Switch to the alternate screen during the block, and yield a function that shows a view."""
    with Live(Text("connecting ..."), screen=True, refresh_per_second=1) as live:
        yield lambda view: live.update(Frame(view), refresh=True)


def printed(view: View) -> str:
    """Return one frame with all its rows. Only a terminal has colours, and a width to keep to."""
    console = Console()
    if not console.file.isatty():
        console.width = _UNLIMITED
    with console.capture() as capture:
        console.print(Frame(view))
    return capture.get()


def lines_of(view: View, width: int, height: int) -> list[Text]:
    """Return at most `height` lines of at most `width` cells."""
    lines = [*_verdict(view.verdict), *_totals(view), Text()]
    lines += _table(_NODES, [_node(row) for row in view.nodes], width)
    room = height - len(lines) - 6
    queue_rows = max(room // 3, room - len(view.topics) - len(view.groups))
    lines += _section(_QUEUES, [_queue(row) for row in view.queues], width, queue_rows)
    # Each of the two tables needs a blank line and a header. Either may use the rows that the other does not need.
    room = height - len(lines) - 4
    group_rows = min(len(view.groups), max(room // 2, room - len(view.topics)))
    lines += _section(_TOPICS, [_topic(row) for row in view.topics], width, room - group_rows)
    lines += _section(_GROUPS, [_group(row) for row in view.groups], width, group_rows)
    for line in lines:
        line.truncate(width, overflow="ellipsis")
    return lines[:height]


def _verdict(verdict: Verdict) -> Iterator[Text]:
    more = f" +{verdict.more}" if verdict.more else ""
    badge = (f" {verdict.severity or 'HEALTHY'}{more} ", _BADGES[verdict.severity])
    yield Text.assemble(badge, " ", (_one_line(verdict.text), "bold"))
    if verdict.fix:
        yield Text(f"fix (quorumlog doctor says more): {_one_line(verdict.fix)}")


def _one_line(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text)


def _totals(view: View) -> Iterator[Text]:
    if not view.topics:
        return
    records, size_bytes, median, slowest = _traffic(view.traffic)
    over = f", over {view.seconds:.1f} s" if view.seconds else ""
    yield Text.assemble("in ", records, " records/s, ", size_bytes, "/s; ack p50 ", median, ", p99 ", slowest, over)
    # A partition whose replicas are all on unreachable nodes appears in no response.
    seen = "" if all(row.replicas is not None for row in view.nodes) else " seen"
    yield Text.assemble(
        _count(sum(row.leaderless for row in view.topics), _BAD),
        " without leader, ",
        _count(sum(row.under_replicated for row in view.topics), _UNUSUAL),
        f" under-replicated of {sum(row.partitions for row in view.topics):,} partitions{seen}",
        "; lag unknown" if view.lag is None else f"; lag {view.lag:,}",
        ("" if view.has_all_groups else ", groups may be missing", _UNUSUAL),
    )


def _node(row: NodeRow) -> list[Text]:
    style = {"member": "green", "unreachable": _BAD}.get(row.state, _UNUSUAL)
    return [
        _count(row.node_id),
        _name(row.address),
        Text(row.state, style),
        _count(row.leads),
        _count(row.replicas),
        *_traffic(row.traffic),
        _size(row.stored_bytes),
        _size(row.disk_free_bytes),
    ]


def _traffic(traffic: Traffic | None) -> list[Text]:
    if traffic is None:
        return [Text("-")] * 4
    latencies = (_latency(traffic.latency_seconds(share)) for share in (0.5, 0.99))
    return [_count(traffic.records_per_second), _size(traffic.bytes_per_second), *latencies]


def _topic(row: TopicRow) -> list[Text]:
    return [
        _name(row.topic),
        _count(row.partitions),
        _count(row.leaderless, _BAD),
        _count(row.under_replicated, _UNUSUAL),
        _count(row.records_per_second),
        _size(row.size_bytes),
    ]


def _group(row: GroupRow) -> list[Text]:
    lag = _count(row.lag, "" if row.members or is_archive_group(row.group) else _UNUSUAL)
    return [_name(row.group), _count(row.members), lag, _count(row.records_per_second)]


def _queue(row: QueueRow) -> list[Text]:
    return [
        _name(row.own_name or row.queue),
        _count(row.ready, "" if row.workers else _UNUSUAL),
        _count(row.leased),
        _count(row.delayed),
        _count(row.dead, _UNUSUAL),
        _count(row.workers),
        _age(row.oldest_age or 0),
    ]


def _age(seconds: float) -> Text:
    units = (("d", 86_400), ("h", 3600), ("min", 60))
    unit, length = next((unit for unit in units if seconds >= 2 * unit[1]), ("s", 1))
    return Text(f"{seconds / length:.0f} {unit}" if seconds else "-")


def _name(name: str) -> Text:
    text = Text(_one_line(name))
    text.truncate(_NAME_WIDTH_MAX, overflow="ellipsis")
    return text


def _count(number: float | None, style_unless_zero: str = "") -> Text:
    return Text("-" if number is None else f"{number:,.0f}", style_unless_zero if number else "")


def _size(size_bytes: float | None) -> Text:
    return Text("-" if size_bytes is None else size(round(size_bytes)))


def _latency(seconds: float | None) -> Text:
    if seconds is None:
        return Text("-")
    if math.isinf(seconds):
        return Text("very long", _BAD)
    return Text(f"<{seconds:g} s" if seconds >= 1 else f"<{seconds * 1000:g} ms")


def _section(columns: Sequence[_Column], rows: Sequence[Sequence[Text]], width: int, room: int) -> list[Text]:
    if not rows or room < 1:
        return []
    if len(rows) <= room:
        return [Text(), *_table(columns, rows, width)]
    rest = Text(f"and {len(rows) - room + 1:,} more: --once prints all", "dim")
    return [Text(), *_table(columns, rows[: room - 1], width), rest]


def _table(columns: Sequence[_Column], rows: Sequence[Sequence[Text]], width: int) -> list[Text]:
    """Drop entire columns to fit `width`, because a truncated number would be misread."""
    cells = [[Text(column.title, "bold cyan") for column in columns], *rows]
    widths = {place: max(row[place].cell_len for row in cells) for place in range(len(columns))}
    while len(widths) > 1 and sum(widths.values()) + len(_GAP) * (len(widths) - 1) > width:
        del widths[max(widths, key=lambda place: (columns[place].rank, place))]
    return [Text(_GAP).join(_padded(row[place], widths[place], columns[place]) for place in widths) for row in cells]


def _padded(cell: Text, width: int, column: _Column) -> Text:
    padding = " " * (width - cell.cell_len)
    return Text.assemble(cell, padding) if column.is_name else Text.assemble(padding, cell)
