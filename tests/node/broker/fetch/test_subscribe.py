"""Subscriptions: what is pushed, for how much credit, and what a strange subscriber cannot do to a node."""

import pytest

from quorumlog.node.broker.fetch import partition_reader, subscribe
from quorumlog.node.broker.fetch.partition_reader import Done, PartitionReader
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from tests.node.broker.fetch.readers import opening
from tests.node.broker.lone_broker import LoneBroker, batch


@pytest.fixture
def node() -> LoneBroker:
    return LoneBroker()


@pytest.mark.slow
def test_many_small_pushes_do_not_nest(node: LoneBroker) -> None:
    node.create("t")
    sent: list[pb.FetchResponse] = []
    node.broker.parts.subscribing.open(opening(1 << 30, pb.FetchPartition(topic="t", max_bytes=1)), sent.append)
    node.settle()
    node.produce("t", *(batch([b"x"]) for _ in range(2000)))
    assert sum(len(response.partitions[0].batches) for response in sent) == 2000


def test_a_subscriber_that_does_not_read_is_sent_a_bounded_amount(node: LoneBroker) -> None:
    node.create("t")
    sent: list[pb.FetchResponse] = []
    subscription = node.broker.parts.subscribing.open(opening(1 << 31, pb.FetchPartition(topic="t")), sent.append)
    assert subscription is not None
    for _ in range(40):
        node.produce("t", batch([b"x" * 900_000]))
    unread_bytes = sum(response.ByteSize() for response in sent)
    assert 16 << 20 <= unread_bytes <= 18 << 20
    for response in sent:
        subscription.on_written(response)
        node.settle()
    assert sum(len(response.partitions[0].batches) for response in sent) == 40


def test_what_fails_counts_as_unread_too(node: LoneBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscribe, "UNWRITTEN_SIZE_BYTES_MAX", 2000)
    node.create("t")
    sent: list[pb.FetchResponse] = []
    failing = [pb.FetchPartition(topic="t", partition=number) for number in range(1000, 1100)]
    subscription = node.broker.parts.subscribing.open(opening(1, *failing), sent.append)
    assert subscription is not None
    node.settle()
    unread_bytes = sum(response.ByteSize() for response in sent)
    assert 2000 <= unread_bytes < 2000 + sent[-1].ByteSize()
    for response in sent:
        subscription.on_written(response)
        node.settle()
    assert [response.partitions[0].partition for response in sent] == list(range(1000, 1100))


def test_credit_is_spent_and_granted(node: LoneBroker) -> None:
    node.create("t")
    sent: list[pb.FetchResponse] = []
    subscription = node.broker.parts.subscribing.open(
        opening(1, pb.FetchPartition(topic="t", max_bytes=1)), sent.append
    )
    assert subscription is not None
    node.produce("t", batch([b"a"]), batch([b"b"]))
    assert [response.partitions[0].batches[0].base_offset for response in sent] == [0], "one batch may overdraw it"
    assert node.broker.parts.subscribing.on_request(subscription, pb.SubscribeRequest(credit_bytes=1000), sent.append)
    node.settle()
    assert [response.partitions[0].batches[0].base_offset for response in sent] == [0, 1]


def test_credit_that_comes_while_a_replica_is_asked_without_any_is_used(
    node: LoneBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[tuple[int, int, Done]] = []

    def read(_: PartitionReader, wanted: pb.FetchPartition, *, size_bytes_max: int, done: Done, **__: object) -> None:
        asked.append((wanted.partition, size_bytes_max, done))

    monkeypatch.setattr(PartitionReader, "read", read)
    partitions = [pb.FetchPartition(topic="t", partition=number) for number in range(2)]
    subscription = node.broker.parts.subscribing.open(opening(1, *partitions), lambda _: None)
    assert subscription is not None
    (_, _, behind) = asked.pop()
    behind(pb.FetchedPartition(error=make_error(pb.NOT_YET_AVAILABLE, "behind")))
    (_, _, sends) = asked.pop()
    sends(pb.FetchedPartition(batches=[batch([b"a"])]))
    asked.clear()
    node.pass_time(1.0)
    [(partition, size_bytes_max, caught_up)] = asked
    assert (partition, size_bytes_max) == (0, 0)
    subscription.grant(1000)
    asked.clear()
    caught_up(pb.FetchedPartition())
    [(_, _, has_no_more)] = asked  # the other one's turn
    asked.clear()
    has_no_more(pb.FetchedPartition())
    assert [partition for partition, size_bytes_max, _ in asked if size_bytes_max > 0] == [0]


def test_rows_go_on_behind_the_last_one(node: LoneBroker) -> None:
    node.create("t")
    sent: list[pb.FetchResponse] = []
    request = opening(10_000, pb.FetchPartition(topic="t"), fetch_format=pb.ROWS)
    node.broker.parts.subscribing.open(request, sent.append)
    node.produce("t", batch([b"a", b"b"]))
    node.produce("t", batch([b"c"]))
    offsets = [row.offset for response in sent for row in response.partitions[0].rows.records]
    assert offsets == [0, 1, 2]


@pytest.mark.parametrize(
    ("request_", "named"),
    [
        (pb.SubscribeRequest(credit_bytes=5), "must be `open`"),
        (pb.SubscribeRequest(), "must be `open`"),
        (opening(1, pb.FetchPartition(topic="t", offset=-1)), "offset -1"),
        (opening(1, *(pb.FetchPartition(topic="t", partition=number) for number in range(16385))), "16384 partitions"),
    ],
)
def test_an_open_that_is_none_ends_the_stream(node: LoneBroker, request_: pb.SubscribeRequest, named: str) -> None:
    sent: list[pb.FetchResponse] = []
    assert node.broker.parts.subscribing.open(request_, sent.append) is None
    assert named in sent[0].error.message
    node.broker.parts.subscribing.on_progress([(b"", 0)])
    assert len(sent) == 1


def test_an_unknown_format_is_refused_by_number(node: LoneBroker) -> None:
    sent: list[pb.FetchResponse] = []
    request = pb.SubscribeRequest()
    request.open.ParseFromString(b"\x20\x63")  # format 99, as a later client may say
    assert node.broker.parts.subscribing.open(request, sent.append) is None
    assert "99" in sent[0].error.message


@pytest.mark.parametrize("strange", [opening(5), pb.SubscribeRequest()])
def test_a_second_open_ends_the_stream(node: LoneBroker, strange: pb.SubscribeRequest) -> None:
    sent: list[pb.FetchResponse] = []
    subscription = node.broker.parts.subscribing.open(opening(5), sent.append)
    assert subscription is not None
    assert not node.broker.parts.subscribing.on_request(subscription, strange, sent.append)
    assert subscription.closed
    assert "opened once" in sent[0].error.message


def test_changes_cannot_add_positions_without_end(node: LoneBroker) -> None:
    sent: list[pb.FetchResponse] = []
    subscription = node.broker.parts.subscribing.open(opening(5), sent.append)
    assert subscription is not None
    taken = True
    for number in range(5):
        names = [pb.FetchPartition(topic=f"t{number}", partition=one) for one in range(4000)]
        change = pb.SubscribeRequest(change=pb.SubscribeChange(add=names))
        taken = node.broker.parts.subscribing.on_request(subscription, change, sent.append)
    assert not taken
    assert "16384 partitions" in sent[-1].error.message


def with_backlog(node: LoneBroker, partitions: int) -> list[pb.FetchPartition]:
    """Partitions of `t` with four large batches each, the first of which are on disk only."""
    node.create("t", partitions=partitions)
    for number in range(partitions):
        for _ in range(4):
            node.produce("t", batch([b"x" * 900_000]), partition=number)
    return [pb.FetchPartition(topic="t", partition=number) for number in range(partitions)]


def test_reads_from_disk_do_not_each_spend_the_same_credit(node: LoneBroker) -> None:
    sent: list[pb.FetchResponse] = []
    node.broker.parts.subscribing.open(opening(1000, *with_backlog(node, 5)), sent.append)
    node.settle()
    assert len(sent) == 1, "one batch may overdraw it"


def test_partitions_take_turns_at_credit_that_is_scarce(node: LoneBroker) -> None:
    node.create("t", partitions=3)
    for number in range(3):
        node.produce("t", *[batch([b"x"])] * 10, partition=number)
    sent: list[pb.FetchResponse] = []
    wanted = [pb.FetchPartition(topic="t", partition=number) for number in range(3)]
    subscription = node.broker.parts.subscribing.open(opening(1, *wanted), sent.append)
    assert subscription is not None
    for _ in range(5):
        subscription.grant(sent[-1].partitions[0].ByteSize())
    assert [response.partitions[0].partition for response in sent] == [0, 1, 2, 0, 1, 2]


def test_a_backlog_of_small_batches_is_pushed_over_several_turns(
    node: LoneBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partition_reader, "ITEMS_MAX", 10)
    node.create("t")
    node.produce("t", *[batch([b"x"])] * 100)
    sent: list[pb.FetchResponse] = []
    node.broker.parts.subscribing.open(opening(1 << 20, pb.FetchPartition(topic="t")), sent.append)
    assert sum(len(response.partitions[0].batches) for response in sent) == 10
    node.pass_time(0.0)
    assert sum(len(response.partitions[0].batches) for response in sent) == 100


def test_a_topic_that_is_made_again_while_its_subscriber_has_no_credit_is_not_read_on(node: LoneBroker) -> None:
    node.create("t")
    node.produce("t", batch([b"old"]))
    sent: list[pb.FetchResponse] = []
    subscription = node.broker.parts.subscribing.open(opening(1, pb.FetchPartition(topic="t")), sent.append)
    assert subscription is not None
    node.broker.parts.admin.delete_topic(pb.DeleteTopicRequest(name="t"), lambda _: None)
    node.pass_time(1.0)
    node.create("t")
    node.produce("t", batch([b"would be skipped"]), batch([b"new"]))
    subscription.grant(1000)
    node.pass_time(1.0)
    assert [response.partitions[0].error.code for response in sent] == [pb.OK, pb.UNKNOWN_TOPIC]
