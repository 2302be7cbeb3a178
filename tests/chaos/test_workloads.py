"""What workloads write and read: values that prove themselves, and the programs that runs start."""

import asyncio
import importlib
import runpy
import sys
from pathlib import Path
from typing import Any

import pytest

from quorumlog.chaos.checkers.evidence import Evidence
from quorumlog.chaos.checkers.metadata import decisions
from quorumlog.chaos.history.reading import read
from quorumlog.chaos.history.values import fault_of, value_of
from quorumlog.chaos.workloads.batches import batch_of, read_batches
from quorumlog.chaos.workloads.catalogue import WORKLOADS, check_workloads
from quorumlog.chaos.workloads.metadata import CREATE, DELETE, Changer, changed_nothing
from quorumlog.chaos.workloads.producing import pad, unpad
from quorumlog.chaos.workloads.program import Orders, Place, Stage, living, note_living
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("padding", [0, 1, 5, 700_000])
def test_padding_is_taken_off_again(padding: int) -> None:
    value = value_of("orders/1", "p-1#2", 7, 1, 2, padding)
    sent = pad(value, padding)
    assert len(sent) >= padding
    assert unpad(sent) == value


@pytest.mark.parametrize("length", [1, 9, 699_999])
def test_a_record_whose_end_is_gone_is_not_taken_for_whole(length: int) -> None:
    value = value_of("orders/1", "p-1#2", 7, 1, 2, 700_000)
    cut = pad(value, 700_000)[: length - 700_000]
    assert fault_of(unpad(cut), "orders/1") == "its checksum is wrong"
    assert fault_of(unpad(cut[:-length]), "orders/1") == "its checksum is wrong", "nothing of the padding is left"
    assert fault_of(unpad(cut[: -length - 1]), "orders/1") == "its checksum is wrong"


def test_padding_that_has_changed_stays_and_so_shows() -> None:
    sent = pad(value_of("orders/1", "p-1#2", 7, 1, 2, 9), 9)
    for wrong in (sent[:-1] + "|", sent + "?", sent[:-3] + "x" + sent[-2:]):
        assert unpad(wrong) == wrong
        assert fault_of(wrong, "orders/1") is not None


def test_a_batch_is_read_as_it_was_made() -> None:
    values = [value_of("orders/1", "p", 1, place, 3) for place in (1, 2, 3)]
    batch = batch_of(values, producer_id=9, epoch=2, sequence=2**31 - 1)
    batch.base_offset, batch.leader_epoch = 100, 4
    reads = read_batches([batch], 101)
    assert [(one.offset, one.value) for one in reads] == [(101, values[1]), (102, values[2])]
    assert {(one.term, one.producer_id, one.epoch) for one in reads} == {(4, 9, 2)}
    assert [one.sequence for one in reads] == [0, 1], "sequences wrap"


def test_a_corrupt_batch_is_read_as_a_record_that_nobody_has_written() -> None:
    values = [value_of("orders/1", "p", 1, place, 2) for place in (1, 2)]
    whole, corrupt, behind = (batch_of(values, producer_id=9, epoch=0, sequence=sequence) for sequence in (0, 2, 4))
    corrupt.base_offset, behind.base_offset = 2, 4
    corrupt.crc ^= 1
    *reads, wrong = read_batches([whole, corrupt, behind], 0)
    assert [one.value for one in reads] == values
    assert wrong.offset == 2
    assert fault_of(wrong.value, "orders/1") == "it is no value of this run"
    assert [one.offset for one in read_batches([corrupt, behind], 3)] == [3], "whoever goes on gets on"


def test_a_topic_in_a_later_life_has_another_name_in_histories() -> None:
    assert Place("t", 2).tp(1) == "t/1"
    assert Place("t", 2, b"id", life=3).tp(1) == "t@3/1"


def test_topics_that_may_be_there_at_the_end_are_noted(tmp_path: Path) -> None:
    assert living(tmp_path) == []
    places = [Place("churn-1-1", 2, b"one", life=3), Place("churn-2-1", 2, b"two")]
    for place in places:
        note_living(tmp_path, place)
    assert living(tmp_path) == sorted(places, key=lambda place: place.label)


@pytest.mark.parametrize("names", [(), ("log", "sleep")])
def test_workloads_that_there_are_not_are_answered_with_those_there_are(names: tuple[str, ...]) -> None:
    with pytest.raises(InvalidRequest) as refused:
        check_workloads(names)
    assert ", ".join(sorted(WORKLOADS)) in refused.value.hint


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("module", sorted({one.module for one in WORKLOADS.values()}))
def test_every_workload_is_a_program(module, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [module])
    with pytest.raises(SystemExit, match="2"):
        runpy.run_path(importlib.import_module(module).__file__, run_name="__main__")
    assert "--bootstrap" in capsys.readouterr().err


class Answering:
    """A wire to nodes that all answer one change of topics after the other as they are told."""

    def __init__(self, *errors: pb.Error) -> None:
        self.left = list(errors)

    def any_node(self) -> int:
        return 1

    async def connected(self, node: int, seconds: float) -> bool:
        return True

    def admin(self, node: int) -> Any:
        return self

    async def CreateTopic(self, request: pb.CreateTopicRequest, timeout: float) -> pb.CreateTopicResponse:  # noqa: N802
        return pb.CreateTopicResponse(error=self.left.pop(0))

    async def DeleteTopic(self, request: pb.DeleteTopicRequest, timeout: float) -> pb.DeleteTopicResponse:  # noqa: N802
        return pb.DeleteTopicResponse(error=self.left.pop(0))

    async def close(self) -> None:
        assert not self.left


OK = pb.Error(code=pb.OK)
EXISTS, MISSING = make_error(pb.TOPIC_EXISTS, "it is there"), make_error(pb.UNKNOWN_TOPIC, "it is gone")
MOVED, SILENT = make_error(pb.NO_LEADER, "one is elected"), make_error(pb.TIMED_OUT, "no answer")


@pytest.mark.parametrize(
    ("changes", "lawful"),
    [
        ([(CREATE, [OK]), (CREATE, [EXISTS]), (DELETE, [MOVED, OK]), (DELETE, [MISSING])], True),
        ([(CREATE, [OK]), (DELETE, [MISSING])], False),
        ([(DELETE, [OK]), (CREATE, [MOVED, EXISTS])], False),
        ([(DELETE, [OK]), (CREATE, [SILENT]), (CREATE, [EXISTS]), (DELETE, [OK]), (CREATE, [OK])], True),
    ],
)
def test_what_is_said_of_topics_convicts(
    changes: list[tuple[str, list[pb.Error]]], lawful: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = Stage(Orders(tmp_path, ("127.0.0.1:1",), "churn", 1, 1.0, 0, 1))
    monkeypatch.setattr(stage, "wire", lambda name: Answering(*(error for _, errors in changes for error in errors)))

    async def play() -> None:
        changer = Changer(stage, "changer")
        for command, _ in changes:
            await changer.change(command, Place("t", 1))
        await changer.close()

    asyncio.run(play())
    (tmp_path / "run.json").write_text("{}")
    assert [one.code for one in decisions(Evidence(read(tmp_path)))] == ([] if lawful else ["K33"])


def test_a_change_that_its_leader_was_deposed_with_may_have_been_made() -> None:
    deposed = make_error(pb.NOT_LEADER, "leadership was lost", outcome=pb.OUTCOME_UNKNOWN)
    assert not changed_nothing(deposed)
    assert changed_nothing(make_error(pb.NOT_LEADER, "node 2 leads", outcome=pb.OUTCOME_UNSPECIFIED))
    assert not changed_nothing(make_error(pb.TIMED_OUT, "no answer"))


def test_a_node_that_starts_has_changed_nothing() -> None:
    assert changed_nothing(make_error(pb.STARTING, "node 1 is still opening its database"))
