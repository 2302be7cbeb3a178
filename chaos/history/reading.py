"""Reads the history of a run: every file line by line, completions paired with what they complete."""

import gc
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from quorumlog.chaos.history.events import (
    NEVER,
    Catalogue,
    Commit,
    Committed,
    Delivered,
    Fetch,
    FinalRead,
    History,
    InitProducer,
    KeyedEvent,
    ListOffsets,
    Meta,
    MixedEvent,
    Nemesis,
    Operation,
    Outcome,
    OutputLine,
    Ownership,
    PipelineEvent,
    Poll,
    Position,
    Produce,
    QueueEvent,
    Record,
    Sample,
    TransactionEvent,
)
from quorumlog.common.text import read_text
from quorumlog.errors import InvalidRequest

Line = dict[str, Any]
Head = tuple[str, int, int, int, Outcome]

COMPLETIONS = {outcome.value: outcome for outcome in Outcome}
NOT_OF_CLIENTS = frozenset({"nemesis", "final_read", "catalogue", "assign", "revoke", "sample", "output"})


class HistoryInvalid(InvalidRequest):
    """A folder is no run, or its history cannot be read."""


def read(folder: Path) -> History:
    """Read a run.

    Raises:
        HistoryInvalid: the folder is no run; the message names what is missing, or the line that is wrong.
    """
    run = read_facts(folder / "run.json")
    schedule = folder / "schedule.json"
    planned = _json(schedule) if schedule.exists() else []
    if not isinstance(planned, list) or not all(isinstance(one, dict) for one in planned):
        raise HistoryInvalid(f"{schedule} is no list of faults", hint=_HINT)
    paths = sorted((folder / "history").glob("*.jsonl"))
    if not paths:
        raise HistoryInvalid(f"{folder} has no history: there is no history/*.jsonl", hint=_HINT)
    collector = _Collector(History(run, planned))
    # This creates millions of objects and no garbage, so the collector would take most of the time.
    collecting = gc.isenabled()
    gc.disable()
    try:
        for path in paths:
            collector.read(path)
        return collector.finish()
    finally:
        if collecting:
            gc.enable()


_HINT = "give the folder of a run, as `quorumlog chaos run` prints it"
_FACTS = {
    "nodes": int,
    "seed": int,
    "network": str,
    "workloads": list,
    "exits": list,
    "faults_asked": list,
    "workers": list,
}
_OF_AN_EXIT = {"node", "pid", "status", "at_seconds", "expected"}
_OF_AN_APPLICATION = {"command": list, "exit_code": int, "overdue": bool}
_OF_A_WORKER = {"name": str, "command": list, "own_exits": int}
_NO_EVENT = (KeyError, TypeError, ValueError, IndexError)


def read_facts(path: Path) -> dict[str, Any]:
    """Read the run.json of a run. Raises HistoryInvalid."""
    run = _json(path)
    if not isinstance(run, dict):
        raise HistoryInvalid(f"{path} is no object", hint=_HINT)
    for name, kind in _FACTS.items():
        if name in run and not isinstance(run[name], kind):
            raise HistoryInvalid(f"{path}: {name} = {run[name]!r} is not possible", hint=_HINT)
    if not all(isinstance(one, dict) and one.keys() >= _OF_AN_EXIT for one in run.get("exits", ())):
        raise HistoryInvalid(f"{path}: exits must each have {', '.join(sorted(_OF_AN_EXIT))}", hint=_HINT)
    if "application" in run and not _has_exactly(run["application"], _OF_AN_APPLICATION):
        raise HistoryInvalid(f"{path}: application must have {', '.join(_OF_AN_APPLICATION)}", hint=_HINT)
    if not all(_has_exactly(worker, _OF_A_WORKER) for worker in run.get("workers", ())):
        raise HistoryInvalid(f"{path}: workers must each have {', '.join(_OF_A_WORKER)}", hint=_HINT)
    return run


def _has_exactly(told: object, types: Mapping[str, type]) -> bool:
    return isinstance(told, dict) and {name: type(one) for name, one in told.items()} == types


def _no_event(where: str, error: Exception) -> HistoryInvalid:
    return HistoryInvalid(
        f"{where} is no event: {type(error).__name__}: {error}",
        hint="quorumlog.chaos.history says what events look like",
    )


def _json(path: Path) -> Any:
    try:
        return json.loads(read_text(path))
    except OSError as error:
        raise HistoryInvalid(f"{path.parent} is no run: {path.name}: {error.strerror}", hint=_HINT) from error
    except ValueError as error:
        raise HistoryInvalid(f"{path} is not JSON: {error}", hint=_HINT) from error


def _lines(path: Path) -> Iterator[tuple[int, Line]]:
    """The lines of a file. The last one may be torn: its process was killed while it wrote."""
    with path.open("rb") as file:
        for number, raw in enumerate(file, 1):
            try:
                line = json.loads(raw)
            except ValueError as error:
                if not raw.endswith(b"\n"):
                    return
                raise HistoryInvalid(f"{path}, line {number}, is not JSON: {error}") from error
            yield number, line


def gather(run: dict[str, Any], planned: list[dict[str, Any]], lines: Iterable[Line]) -> History:
    """Build a history from lines in memory."""
    collector = _Collector(History(run, planned))
    for line in lines:
        collector.take(line)
    return collector.finish()


class _Collector:
    """Builds operations out of lines. Equal strings are kept once: a value is in a history about seven times."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._strings: dict[str, str] = {}
        self._open: dict[tuple[str, int], Line] = {}
        self._makers: dict[str, Callable[[Head, Line, Line], None]] = {
            "produce": self._produce,
            "fetch": self._fetch,
            "list_offsets": self._list_offsets,
            "poll": self._poll,
            "assign": self._ownership,
            "revoke": self._ownership,
            "commit": self._commit,
            "committed": self._committed,
            "init_pid": self._init_producer,
            "meta": self._meta,
            "queue": self._queue_event,
            "keyed": self._keyed_event,
            "txn": self._transaction_event,
            "mixed": self._mixed_event,
            "pipeline": self._pipeline_event,
            "final_read": self._final_read,
            "catalogue": self._catalogue,
            "nemesis": self._nemesis,
            "sample": self._sample,
            "output": self._output,
        }

    def read(self, path: Path) -> None:
        """Take in one file."""
        for number, line in _lines(path):
            try:
                self.take(line)
            except _NO_EVENT as error:
                raise _no_event(f"{path}, line {number},", error) from error

    def take(self, line: Line) -> None:
        """Take in one line."""
        key = (self._keep(line["p"]), line["s"])
        event = line["e"]
        if event == "invoke":
            if key in self._open:
                raise ValueError(f"operation {key[1]} of {key[0]} begins twice")
            self._open[key] = line
        elif event in COMPLETIONS:
            began = self._open.pop(key, line)
            if began["f"] != line["f"]:
                raise ValueError(f"a {began['f']} is completed as a {line['f']}")
            self._make(began, line, COMPLETIONS[event])

    def _make(self, began: Line, ended: Line, outcome: Outcome) -> None:
        function = began["f"]
        completed = NEVER if outcome is Outcome.INFO else ended["t"]
        self._makers[function]((self._keep(began["p"]), began["s"], began["t"], completed, outcome), began, ended)
        if outcome is Outcome.OK and function not in NOT_OF_CLIENTS:
            self._history.successes.append(completed)

    def finish(self) -> History:
        """Return the history. Operations that are still open get an unknown outcome."""
        for (process, number), line in self._open.items():
            try:
                self._make(line, line, Outcome.INFO)
            except _NO_EVENT as error:
                raise _no_event(f"operation {number} of {process}", error) from error
        self._open.clear()
        history = self._history
        _sort(history.produces)
        _sort(history.fetches)
        _sort(history.listings)
        _sort(history.polls)
        _sort(history.ownerships)
        _sort(history.commits)
        _sort(history.committed_reads)
        _sort(history.producers)
        _sort(history.metas)
        _sort(history.queue_events)
        _sort(history.keyed_events)
        _sort(history.transaction_events)
        _sort(history.mixed_events)
        _sort(history.pipeline_events)
        _sort(history.final_reads)
        _sort(history.catalogues)
        _sort(history.faults)
        history.output.sort(key=lambda line: line.at)
        history.successes.sort()
        _doubt_twins(history.produces)
        return history

    def _keep(self, text: str) -> str:
        return self._strings.setdefault(text, text)

    def _queue_event(self, head: Head, began: Line, ended: Line) -> None:
        details = _details(began, ended)
        action, queue, value = (self._keep(details.pop(name)) for name in ("action", "queue", "value"))
        self._history.queue_events.append(QueueEvent(*head, action, queue, value, details))

    def _keyed_event(self, head: Head, began: Line, ended: Line) -> None:
        details = _details(began, ended)
        self._history.keyed_events.append(KeyedEvent(*head, details.pop("action"), details.pop("topic"), details))

    def _transaction_event(self, head: Head, began: Line, ended: Line) -> None:
        details = _details(began, ended)
        event = TransactionEvent(*head, details.pop("action"), details.pop("name"), details)
        self._history.transaction_events.append(event)

    def _mixed_event(self, head: Head, began: Line, ended: Line) -> None:
        details = _details(began, ended)
        self._history.mixed_events.append(MixedEvent(*head, details.pop("action"), details))

    def _pipeline_event(self, head: Head, began: Line, ended: Line) -> None:
        details = _details(began, ended)
        self._history.pipeline_events.append(PipelineEvent(*head, details.pop("action"), details))

    def _produce(self, head: Head, began: Line, ended: Line) -> None:
        told = began | ended
        self._history.produces.append(
            Produce(
                *head,
                tp=self._keep(began["tp"]),
                values=[self._keep(value) for value in began["vals"]],
                batch=bool(began.get("batch", False)),
                idempotent=bool(began.get("idempotent", True)),
                producer_id=told.get("pid"),
                epoch=told.get("epoch"),
                base_sequence=told.get("base_seq"),
                base_offset=ended.get("base_offset"),
                term=ended.get("term"),
                duplicate=bool(ended.get("dup", False)),
                node=told.get("node"),
            )
        )

    def _fetch(self, head: Head, began: Line, ended: Line) -> None:
        if head[-1] is not Outcome.OK:
            return
        keep = self._keep
        self._history.fetches.append(
            Fetch(
                *head,
                tp=keep(began["tp"]),
                wanted=began["from"],
                leader=began["consistency"] == "leader",
                session=keep(began["session"]),
                node=ended.get("node", began.get("node")),
                records=[
                    Record(offset, keep(value), term, producer_id, epoch, sequence)
                    for offset, value, term, producer_id, epoch, sequence in ended["recs"]
                ],
                high_watermark=ended["hw"],
                start=ended["start"],
                term=ended.get("leader_term"),
            )
        )

    def _list_offsets(self, head: Head, began: Line, ended: Line) -> None:
        if head[-1] is not Outcome.OK:
            return
        self._history.listings.append(
            ListOffsets(
                *head,
                tp=self._keep(began["tp"]),
                node=ended.get("node", began.get("node")),
                start=ended["start"],
                high_watermark=ended["hw"],
                term=ended.get("term"),
            )
        )

    def _poll(self, head: Head, began: Line, ended: Line) -> None:
        self._asks(began)
        if head[-1] is not Outcome.OK:
            return
        keep = self._keep
        self._history.polls.append(
            Poll(
                *head,
                group=keep(began["group"]),
                member=keep(began["member"]),
                generation=ended["gen"],
                partitions=[keep(tp) for tp in ended["tps"]],
                records=[Delivered(keep(tp), offset, keep(value)) for tp, offset, value in ended["recs"]],
            )
        )

    def _ownership(self, head: Head, began: Line, ended: Line) -> None:
        self._history.ownerships.append(
            Ownership(
                *head,
                group=self._keep(ended["group"]),
                member=self._keep(ended["member"]),
                generation=ended["gen"],
                partitions=[self._keep(tp) for tp in ended["tps"]],
                given=ended["f"] == "assign",
                positions=self._positions(ended["offsets"]) if "offsets" in ended else None,
                begins={self._keep(tp): offset for tp, offset in ended.get("begins", {}).items()},
            )
        )

    def _asks(self, began: Line) -> None:
        asked = self._history.asked
        member = self._keep(began["member"])
        asked[member] = max(asked.get(member, 0), began["t"])

    def _positions(self, offsets: dict[str, Any]) -> dict[str, Position]:
        return {self._keep(tp): Position(offset, self._keep(tag)) for tp, (offset, tag) in offsets.items()}

    def _commit(self, head: Head, began: Line, ended: Line) -> None:
        self._asks(began)
        self._history.commits.append(
            Commit(
                *head,
                group=self._keep(began["group"]),
                member=self._keep(began["member"]),
                generation=began["gen"],
                positions=self._positions(began["offsets"]),
            )
        )

    def _committed(self, head: Head, began: Line, ended: Line) -> None:
        if head[-1] is Outcome.OK:
            self._history.committed_reads.append(
                Committed(*head, group=self._keep(began["group"]), positions=self._positions(ended["offsets"]))
            )

    def _init_producer(self, head: Head, began: Line, ended: Line) -> None:
        if head[-1] is Outcome.OK:
            self._history.producers.append(InitProducer(*head, producer_id=ended["pid"], epoch=ended["epoch"]))

    def _meta(self, head: Head, began: Line, ended: Line) -> None:
        self._history.metas.append(
            Meta(
                *head,
                command=began["cmd"],
                identity=str(began["id"]),
                arguments=began["args"],
                result=ended.get("result"),
            )
        )

    def _final_read(self, head: Head, began: Line, ended: Line) -> None:
        read_it = head[-1] is Outcome.OK
        known = ended.get("commit") if read_it else 0
        self._history.final_reads.append(
            FinalRead(
                *head,
                node=ended["node"],
                tp=self._keep(ended["tp"]),
                records=[
                    Record(offset, self._keep(value), term, producer_id, epoch, sequence, digest)
                    for offset, term, producer_id, epoch, sequence, value, digest in (ended["recs"] if read_it else ())
                ],
                start=ended["start"] if read_it else 0,
                high_watermark=ended["hw"] if read_it else 0,
                committed=ended["hw"] if known is None else known,
            )
        )

    def _catalogue(self, head: Head, began: Line, ended: Line) -> None:
        self._history.catalogues.append(
            Catalogue(*head, node=ended["node"], version=ended["version"], told=ended["told"])
        )

    def _sample(self, _: Head, __: Line, ended: Line) -> None:
        written, lags, leaders = (
            {name: int(one) for name, one in dict(ended[key]).items()} for key in ("written", "lags", "leaders")
        )
        self._history.samples.append(Sample(int(ended["at"]), written, lags, leaders, list(map(int, ended["silent"]))))

    def _output(self, _: Head, __: Line, ended: Line) -> None:
        source, stream, text = (str(ended[key]) for key in ("source", "stream", "text"))
        self._history.output.append(OutputLine(int(ended["at"]), source, stream, text, int(ended["skipped"])))

    def _nemesis(self, head: Head, began: Line, ended: Line) -> None:
        told = began | ended
        self._history.faults.append(
            Nemesis(
                *head,
                kind=told["kind"],
                targets=list(told.get("targets") or ()),
                parameters=told.get("params") or {},
                effect=told.get("bit") or {},
                met=bool(told.get("met")),
            )
        )


def _details(began: Line, ended: Line) -> Line:
    return {name: value for name, value in (began | ended).items() if name not in ("t", "p", "s", "e", "f")}


def _doubt_twins(produces: Iterable[Produce]) -> None:
    """If two processes sent the same sequences as one producer, a "duplicate" acknowledgement may refer to the other's
    batch. Mark the outcome of such a produce as unknown.
    """
    users: dict[tuple[int, int | None], set[str]] = {}
    for produce in produces:
        if produce.producer_id is not None:
            users.setdefault((produce.producer_id, produce.epoch), set()).add(produce.process)
    senders: dict[tuple[int | None, int | None, str, int], set[str]] = {}
    for produce in produces:
        if produce.producer_id is not None and len(users[produce.producer_id, produce.epoch]) > 1:
            for place in _places(produce):
                senders.setdefault(place, set()).add(produce.process)
    for produce in produces:
        if produce.ok and produce.duplicate and any(len(senders.get(place, ())) > 1 for place in _places(produce)):
            produce.outcome = Outcome.INFO
            produce.completed = NEVER
            produce.base_offset = None


def _places(produce: Produce) -> Iterator[tuple[int | None, int | None, str, int]]:
    """What a producer must send once only: (producer id, epoch, partition, sequence) of each record."""
    if produce.base_sequence is not None:
        for sequence in range(produce.base_sequence, produce.base_sequence + len(produce.values)):
            yield produce.producer_id, produce.epoch, produce.tp, sequence


def _sort[T: Operation](operations: list[T]) -> None:
    operations.sort(key=lambda one: (one.invoked, one.process, one.number))
