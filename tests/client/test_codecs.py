"""Text, codecs, records that do not decode, and pickling."""

import asyncio
import enum
import inspect
import pickle
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal

import pydantic
import pytest

import quorumlog
from quorumlog import errors
from quorumlog.codecs import codec_for
from quorumlog.proto import client_pb2 as pb

pytestmark = pytest.mark.processes


class State(enum.Enum):
    PAID = "paid"


@dataclass
class Order:
    number: int
    at: datetime | None = None
    state: State = State.PAID
    prices: dict[int, Decimal] = field(default_factory=dict)
    parts: tuple[Order, ...] = ()


class User(pydantic.BaseModel):
    name: str = pydantic.Field(alias="userName")


@pytest.fixture
def client(fake):
    fake.create("t", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        yield client


def test_text_is_sent_as_utf8(client):
    with client.producer() as producer:
        producer.send("t", "é", key="k", headers={"h": "v"})
        producer.send_many("t", ["a", b"b"], keys=["x", None])
        for bad, cause in (("abc", "single str"), (["a", 3], "type int"), (["\ud800"], "surrogate")):
            with pytest.raises(quorumlog.InvalidRequest, match=cause):
                producer.send_many("t", bad)
    read = [(r.key, r.value, r.headers) for r in client.consumer("t", stop="latest")]
    assert read == [(b"k", b"\xc3\xa9", (("h", b"v"),)), (b"x", b"a", ()), (None, b"b", ())]


@pytest.mark.parametrize(
    ("codec", "value"),
    [
        (str, "é"),
        (quorumlog.JSON, {"a": [1, None]}),
        (Order, Order(1, datetime(2027, 1, 1, tzinfo=UTC), prices={3: Decimal("0.10")}, parts=(Order(2),))),
        (User, User(userName="x")),
        (pb.Leader, pb.Leader(node_id=3)),
    ],
)
def test_values_and_keys_come_back_as_they_were_sent(fake, client, codec, value):
    async def send():
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            await client.producer(value_codec=codec).send("t", value)

    with client.producer(value_codec=codec, key_codec=codec) as producer:
        producer.send("t", None, key=value)
        producer.send_many("t", [value])
        with pytest.raises(quorumlog.InvalidRequest, match="cannot encode the value"):
            producer.send("t", object())
    asyncio.run(send())
    records = list(client.consumer("t", stop="latest", value_codec=codec, key_codec=codec))
    assert [(r.key, r.value) for r in records] == [(value, None), (None, value), (None, value)]
    assert pickle.loads(pickle.dumps(records)) == records


def test_mistakes_with_codecs_name_the_cause():
    with pytest.raises(quorumlog.InvalidRequest, match=r"'json' is not a codec.*quorumlog\.JSON"):
        codec_for("json")
    with pytest.raises(ValueError, match="parts: number: expected int, got str"):
        codec_for(Order).decode(b'{"number": 1, "added_later": 0, "parts": [{"number": "2"}]}')


def test_a_record_that_does_not_decode_stops_the_consumer_until_it_is_skipped(fake, client, caplog):
    client.producer().send_many("t", ["0", "{", "2", "{"]).result(20)
    options = {"stop": "latest", "value_codec": quorumlog.JSON}
    with client.consumer("t", group="g", **options) as consumer:
        assert [record.value for record in consumer.poll(timeout=20)] == [0]
        for _ in range(2):
            with pytest.raises(quorumlog.DecodeFailed, match=r"seek\('t', 0, 2\)"):
                list(consumer)
        consumer.commit()
        assert fake.groups["g"].committed["t", 0][0] == 1
        consumer.seek("t", 0, 2)
        assert next(consumer).value == 2

    assert list(client.consumer("t", group="skips", on_decode_error="skip", **options).values()) == [[0, 2]]
    assert fake.groups["skips"].committed["t", 0][0] == 4
    assert caplog.text.count("skipped a record") == 2
    bad = []
    assert [record.value for record in client.consumer("t", on_decode_error=bad.append, **options)] == [0, 2]
    assert [(error.record.offset, error.record.value) for error in bad] == [(1, b"{"), (3, b"{")]


def test_every_error_survives_pickle():
    batch = errors.FailedBatch("t", 0, 1, errors.Outcome.UNKNOWN, errors.TimedOut("late"), (b"v",))
    classes = [cls for cls in vars(errors).values() if isinstance(cls, type) and issubclass(cls, errors.QuorumlogError)]
    assert errors.ConnectionFailed in classes
    for cls in classes:
        error = cls(**{name: [batch] if name == "batches" else name for name in inspect.signature(cls).parameters})
        error.add_note("a note")
        copy = pickle.loads(pickle.dumps(error))
        assert (type(copy), str(copy), repr(copy), repr(vars(copy))) == (
            cls,
            str(error),
            repr(error),
            repr(vars(error)),
        )


def test_results_survive_pickle(client):
    producer = client.producer()
    futures = [producer.send("t", b"v"), producer.send_many("t", [b"v"])]
    results = [future.result(20) for future in futures]
    assert [future.result() for future in pickle.loads(pickle.dumps(futures))] == results
    results += [list(client.consumer("t", group="g", stop="latest")), client.topics.list(), client.groups.describe("g")]
    assert pickle.loads(pickle.dumps(results)) == results
    with pytest.raises(TypeError, match="connect in each process"):
        pickle.dumps(producer)


def test_annotations_may_leave_out_the_key():
    for cls in (quorumlog.Record, quorumlog.Consumer, quorumlog.Producer, quorumlog.aio.Worker, quorumlog.Job):
        assert cls[Order].__origin__ is cls


TYPED = """
from dataclasses import dataclass
from typing import Any, TypedDict, assert_type
import quorumlog

@dataclass
class Order:
    number: int

class Row(TypedDict):
    number: int

client = quorumlog.connect()
assert_type(next(client.consumer("t", value_codec=Row)).value, Row | None)
for record in client.consumer("t", value_codec=Order, key_codec=str):
    assert_type(record.value, Order | None)
    assert_type(record.key, str | None)
assert_type(next(client.consumer("t", value_codec=list[Order])).value, list[Order] | None)
assert_type(next(client.consumer("t", value_codec=Order | str)).value, Order | Any | None)
plain = client.consumer("t")
assert_type(next(plain).value, bytes | None)
client.producer().send("t", "text", key=b"k")
client.producer(value_codec=quorumlog.JSON).send("t", {"a": 1}, key="k")
client.producer(value_codec=Order).send("t", b"")  # type: ignore[arg-type]

def typed(job: quorumlog.Job[Order]) -> None:
    assert_type(job.value, Order)

def bare(job: quorumlog.Job) -> None: ...

worker = client.worker("q", value_codec=Order, key_codec=str)
worker.run(typed)
worker.run(bare)
client.worker("q").run(typed)  # type: ignore[arg-type]
assert_type(next(worker).key, str | None)
reply = client.request("q", Order(1), value_codec=Order)
assert_type(reply.value, Order)
assert_type(client.request("q", Order(1), value_codec=Order, reply_codec=str).value, str)
"""


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_a_type_checker_knows_the_type_of_a_value():
    done = subprocess.run([sys.executable, "-m", "mypy", "--strict", "-c", TYPED], capture_output=True, check=False)
    assert done.returncode == 0, done.stdout.decode()
