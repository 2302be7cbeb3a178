"""Every decoder of a node as a function of any bytes, which passes over the errors that it is said to raise.

Checksums are put right first, where a stranger or a disk's firmware could: no fuzzer gets past one by chance.
"""

import tempfile
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from dev.fuzz.archive_target import archive
from dev.fuzz.conditions_target import conditions
from dev.fuzz.http2_targets import client_http2, peer_dialling, peer_listening
from dev.fuzz.keys_target import archive_keys
from dev.fuzz.mqtt_target import mqtt
from dev.fuzz.proto_text_target import proto_text
from dev.fuzz.registry_target import registry_records
from dev.fuzz.rocketmq_target import rocketmq
from dev.fuzz.schemas_target import schemas
from dev.fuzz.token_target import token
from dev.fuzz.units_target import units
from quorumlog.aio.managing.amqp import AmqpTopology
from quorumlog.common.amqp.patterns import unsupported_syntax
from quorumlog.common.text import TextInvalid, decode_text
from quorumlog.errors import InvalidRequest
from quorumlog.node.amqp.arguments import policy_of, set_queue_arguments
from quorumlog.node.amqp.dead_letters import dead_letter_record, make_dead_letter
from quorumlog.node.amqp.errors import AmqpError
from quorumlog.node.amqp.message import from_record
from quorumlog.node.amqp.routing import Queue
from quorumlog.node.amqp.stream_consumers import stream_options
from quorumlog.node.api.records import OPEN_LIMITS
from quorumlog.node.broker.fetch.down_conversion import down_convert
from quorumlog.node.config.sources import load_config
from quorumlog.node.coordination import commands, wire
from quorumlog.node.errors import ConfigError, EntryCorrupt, StorageCorrupt
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.listeners.amqp.codec import Method, decode_method, method_frame, single_acks
from quorumlog.node.listeners.kafka.batches import parse_batch, to_kafka
from quorumlog.node.listeners.kafka.codec import FrameReader, ProtocolError, decoder, encoder
from quorumlog.node.listeners.kafka.produce.message_sets import convert_message_set
from quorumlog.node.listeners.kafka.registry import APIS
from quorumlog.node.listeners.kafka.share.records import parse_acks
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.configs import stream_configs
from quorumlog.node.mirror.entries import adopt
from quorumlog.node.net.proxies import TrustedProxies, parse_ip
from quorumlog.node.net.proxy_protocol import ProxyHeaderInvalid, parse_proxy_header
from quorumlog.node.peer.codec import frame_of, packet_of
from quorumlog.node.replica.partition import PartitionMachine
from quorumlog.node.storage.datadir import identity, votes, watermark
from quorumlog.node.storage.log import entry
from quorumlog.node.util.conversions import Conversions
from quorumlog.node.util.state_machine import UnknownCommand
from quorumlog.proto import client_pb2, peer_pb2
from quorumlog.proto.amqp_headers import ENVELOPE, NOTES, set_plain_headers
from quorumlog.proto.batch import BatchLimits, check_batch, check_crc, header_of, seal, unpack_stored
from quorumlog.proto.columns import decode_columns, join_columns
from quorumlog.proto.compression import INFLATED_RATIO_MAX, inflate
from quorumlog.proto.crc32c import crc32c
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.items import count_items
from quorumlog.proto.kafka_records import (
    decode_records,
    inflate_records,
    inspect_records,
    join_records,
    validate_records,
)
from quorumlog.proto.rows import BatchRows, batch_to_rows, rows_to_batch
from quorumlog.tools.definitions.document import DefinitionsInvalid
from quorumlog.tools.definitions.document import parse as parse_definitions
from quorumlog.tools.definitions.plan import Present
from quorumlog.tools.definitions.planner import make_plan
from quorumlog.tools.mirror.kafka_batches import committed_batches
from quorumlog.tools.mirror.properties import login_of, parse_properties
from quorumlog.tools.mirror.source import Fetched, MirrorError
from quorumlog.tools.operations.counted import Counted

LIMITS: Final = BatchLimits(1 << 20, 1 << 20, INFLATED_RATIO_MAX)
BETWEEN_COMMANDS: Final = b"\xfe\xfe"


def request(data: bytes) -> None:
    """Parsing makes no more than was counted before."""
    try:
        counted = count_items(client_pb2.ProduceRequest.DESCRIPTOR, data, len(data))
        batches = client_pb2.ProduceRequest.FromString(data).batches
    except ValueError, DecodeError:
        return
    assert counted >= len(batches) + sum(1 + len(row.headers) for one in batches for row in one.rows.records)


def batch(data: bytes) -> None:
    """What passes the door can be read by everybody."""
    try:
        sent = client_pb2.RecordBatch.FromString(data)
        if 0 <= sent.format < 256 and 0 <= sent.compression < 256 and sent.flags < 1 << 16:
            sent.crc = check_crc(header_of(sent), sent.payload)
        check_batch(sent, LIMITS)
    except DecodeError, BatchInvalid:
        return
    sent.base_offset = 0  # as the leader stamps it
    assert len(batch_to_rows(sent, LIMITS)) == sent.count
    if not sent.compression:
        _check_joining(join_columns, decode_columns, sent.payload, header_of(sent))


def _check_joining(join, decode, payload, header):
    """A payload that is joined with itself has its records twice."""
    try:
        twice, _ = join([payload] * 2, [header.count] * 2, [header.first_timestamp_ms] * 2, False)
    except BatchInvalid:
        return
    once = decode(payload, header.count, header.first_timestamp_ms)
    assert list(decode(twice, 2 * header.count, header.first_timestamp_ms)) == [2 * column for column in once]


def rows(data: bytes) -> None:
    """What is packed comes out as it went in."""
    try:
        sent = client_pb2.Rows.FromString(data)
        packed = rows_to_batch(sent, now_ms=1)
        check_batch(packed, LIMITS)
    except DecodeError, BatchInvalid:
        return
    for went, came in zip(sent.records, batch_to_rows(packed, LIMITS), strict=True):
        went.offset, went.leader_epoch, went.timestamp_ms = came.offset, 0, went.timestamp_ms or 1
        assert went == came


def compressed(data: bytes) -> None:
    for codec in (client_pb2.GZIP, client_pb2.SNAPPY, client_pb2.LZ4, client_pb2.ZSTD):
        with suppress(BatchInvalid):
            assert len(inflate(codec, data, 1 << 16, INFLATED_RATIO_MAX)) <= 1 << 16


def frame(data: bytes) -> None:
    try:
        sent = peer_pb2.Frame.FromString(data)
        for message in sent.raft:
            message.entries[:] = [_sealed(stored) for stored in message.entries]
        packet = packet_of(sent, 2, 1)
    except DecodeError, EntryCorrupt, ValueError:
        return
    assert packet_of(frame_of([packet], b""), 2, 1).raft == packet.raft


def stored_entry(data: bytes) -> None:
    for stored in (data, _sealed(data)):
        with suppress(EntryCorrupt, BatchInvalid):
            header = entry.decode_header(stored)
            entry.check_entry(stored, header.group_id, header.index)
            unpack_stored(entry.payload_of(stored))


def _sealed(stored: bytes) -> bytes:
    """An entry with the length and both sums that fit it."""
    payload = entry.payload_of(stored)
    header = stored[: entry.HEADER_BYTES - 12] + crc32c(payload).to_bytes(4) + len(payload).to_bytes(4)
    return header + crc32c(header).to_bytes(4) + payload


def _commands(kind: type[Catalogue | GroupsState], data: bytes) -> None:
    """Whatever can be read can be applied, and leaves a state that a snapshot brings back."""
    machine, restored = kind(), kind()
    for index, payload in enumerate(data.split(BETWEEN_COMMANDS), 1):
        try:
            command = machine.decode(payload)
        except UnknownCommand:
            continue
        machine.apply(index, command)  # type: ignore[arg-type]  # each takes what it has decoded
    restored.restore(machine.snapshot())
    assert restored.digest() == machine.digest()


def cluster_commands(data: bytes) -> None:
    _commands(Catalogue, data)


def group_commands(data: bytes) -> None:
    _commands(GroupsState, data)


def snapshot(data: bytes) -> None:
    with suppress(UnknownCommand):
        Catalogue().restore(data)
    with suppress(UnknownCommand):
        GroupsState().restore(data)
    with suppress(DecodeError):
        PartitionMachine().restore(data)


def coordination(data: bytes) -> None:
    with suppress(commands.Malformed):
        wire.decode(data)
    with suppress(commands.Malformed):
        commands.decode_command(data)


def node_files(data: bytes) -> None:
    """The identity file is also tried with a correct checksum, so that inputs reach its fields."""
    text = data.rpartition(b"crc32c ")[0] or data
    for content in data, text + b"crc32c %08x\n" % crc32c(text):
        with suppress(StorageCorrupt, identity.WrongDataFolder, identity.FormatTooNew):
            identity.decode_identity(content, "identity")
    with suppress(StorageCorrupt):
        votes._decode_file(data, "votes")
    with suppress(StorageCorrupt):
        votes.decode_hard_state(data, 1)
    watermark.decode_slot(data)


def settings(data: bytes) -> None:
    with tempfile.NamedTemporaryFile() as file, suppress(ConfigError):
        file.write(data)
        file.flush()
        load_config(Path(file.name), {}).check_private()


def kafka_request(data: bytes) -> None:
    """Two bytes choose the API and its version. What can be read can be written, and read again."""
    if len(data) < 2 or (api := APIS.get(data[0])) is None:
        return
    version = min(max(data[1], api.versions[0]), api.versions[1])
    layout = api.request, version, api.is_flexible(version)
    try:
        message = decoder(*layout)(FrameReader(data[2:], 4096))
    except ProtocolError:
        return
    encoder(*layout)(chunks := [], message)
    # Compared as text, because a float field can hold NaN, which does not equal itself.
    assert repr(decoder(*layout)(FrameReader(b"".join(chunks), 4096))) == repr(message)
    for topic in message["topics"] if api.name in ("ShareFetch", "ShareAcknowledge") else ():
        for partition in topic["partitions"]:
            try:
                runs = parse_acks(partition["acknowledgement_batches"], renews=message["is_renew_ack"])
            except ValueError:
                continue
            bounds = [0, *(bound for run in runs for bound in run[:2])]
            assert bounds == sorted(bounds)


def kafka_batch(data: bytes) -> None:
    """The input is what the CRC covers. A batch that passes validation can be read by every kind of client."""
    prefix = bytes(8) + (len(data) + 9).to_bytes(4) + b"\0\0\0\0\2" + crc32c(data).to_bytes(4)
    try:
        header, payload = parse_batch(prefix + data, LIMITS)
        records = inflate_records(header.compression, payload, LIMITS.inflated_size_bytes_max)
        with suppress(BatchInvalid):
            list(inspect_records(records, header.count, header.first_timestamp_ms, LIMITS.headers_max))
        list(validate_records(records, header.count, header.first_timestamp_ms, LIMITS.headers_max))
    except BatchInvalid:
        return
    _check_joining(join_records, lambda *given: decode_records(*given, OPEN_LIMITS.headers_max), records, header)
    stored = seal(header, payload)
    columns = down_convert(client_pb2.FetchedPartition(batches=[stored]), 0, 1 << 30, Conversions(0)).batches
    assert [row for one in columns for row in batch_to_rows(one, OPEN_LIMITS)] == batch_to_rows(stored, OPEN_LIMITS)
    for either in (stored, *columns):
        assert BatchRows(either, OPEN_LIMITS).decode(1, either.count) == batch_to_rows(either, OPEN_LIMITS)[1:]
        assert sum(parse_batch(b"".join(one), OPEN_LIMITS)[0].count for one in to_kafka(either, 0, 99)) == either.count


def message_set(data: bytes) -> None:
    """The input is tried as a set, and as what the CRC of one message covers. A converted batch has valid records."""
    for messages in data, bytes(8) + (len(data) + 4).to_bytes(4) + zlib.crc32(data).to_bytes(4) + data:
        slices = convert_message_set(messages, LIMITS)
        try:
            while True:
                next(slices)
        except BatchInvalid:
            pass
        except StopIteration as finished:
            header, payload = finished.value
            records = inflate_records(header.compression, payload, 1 << 30)
            list(validate_records(records, header.count, header.first_timestamp_ms, 0))


def amqp_method(data: bytes) -> None:
    """What can be read can be written, and read again. Its tables make a queue's policy, or are refused."""
    try:
        method, arguments = decode_method(data)
    except AmqpError:
        return
    assert decode_method((written := method_frame(1, method, *arguments))[7:-1]) == (method, arguments)
    is_single_ack = method is Method.BASIC_ACK and not arguments[1]
    assert single_acks(written * 2, 0) == (arguments[:1] * 2 if is_single_ack else [])
    if method.layout.endswith("T"):
        with suppress(AmqpError):
            set_queue_arguments(queue := client_pb2.AmqpQueue(), arguments[-1])
            policy_of(queue)
            stream_configs(queue)
        with suppress(AmqpError):
            stream_options(Queue("q", definition=client_pb2.AmqpQueue(stream=True)), arguments[-1], 0)


def amqp_message(data: bytes) -> None:
    """Whatever a record's AMQP header holds, every protocol can read it, and it can be dead-lettered."""
    record = client_pb2.Record(headers=[client_pb2.Header(name=ENVELOPE, value=data)])
    message = from_record(record, b"q")
    make_dead_letter(message, Queue("q", arguments={"x-dead-letter-exchange": "x"}), "expired", 0)
    assert from_record(message.to_record(), b"q") == message
    assert from_record(dead_letter_record(message, record), b"q") == message
    for note in NOTES:
        noted = client_pb2.Record(headers=[*record.headers, client_pb2.Header(name=note, value=data)])
        assert from_record(noted, b"q").routing_keys()
    set_plain_headers(record)


def mirrored_batch(data: bytes) -> None:
    """What a mirror has stored can be read, also if it was cut or got new timestamps."""
    whole = data[:8] + max(0, len(data) - 12).to_bytes(4) + data[12:17] + crc32c(data[21:]).to_bytes(4) + data[21:]
    stored = []
    with suppress(MirrorError, BatchInvalid):
        for one in committed_batches(whole + data, [(1, 0)], Fetched((), 0, 0)).batches:
            stored += [adopt(one, OPEN_LIMITS, one.base_offset + skipped, 5, 9)[0] for skipped in (0, 1)]
    for one in filter(None, stored):
        assert batch_to_rows(one, OPEN_LIMITS)[-1].offset == one.base_offset + one.last_offset_delta


def source_config(data: bytes) -> None:
    """Without the settings that name files."""
    with suppress(TextInvalid):
        login_of({name: value for name, value in parse_properties(decode_text(data)).items() if "location" not in name})


def proxy_headers(data: bytes) -> None:
    """A PROXY header needs exactly its own bytes. Nothing that a client puts before a proxy's entry counts."""
    header = None
    with suppress(ProxyHeaderInvalid):
        header = parse_proxy_header(data)
    if header is not None:
        assert parse_proxy_header(data[: header.size_bytes]) == header
        assert parse_proxy_header(data[: header.size_bytes - 1]) is None
    proxies, text = TrustedProxies(["10.0.0.0/8"]), data.decode("latin-1")
    for name, appended in ("x-forwarded-for", "192.0.2.1"), ("forwarded", "for=192.0.2.1"):
        assert parse_ip(proxies.client_of("10.0.0.1", name, [text])) is not None
        assert proxies.client_of("10.0.0.1", name, [text, appended]) == "192.0.2.1"


def definitions(data: bytes) -> None:
    """A definitions file is planned or refused."""
    with suppress(DefinitionsInvalid):
        make_plan(parse_definitions(data), Present(AmqpTopology(["/"], [], [], [], [], {"/": "classic"})))
    unsupported_syntax(data.decode(errors="replace"))


def selection(data: bytes) -> None:
    """The console's text for counted offsets is refused, or gives ascending offsets that read back."""
    try:
        counted = Counted.parse(data.decode(errors="replace"), "7", 3)
    except InvalidRequest:
        return
    assert Counted.parse(str(counted), "7", 3).runs == counted.runs
    for offsets in counted.batches(0, 1000):
        assert offsets == sorted(set(offsets))


TARGETS: Final[dict[str, Callable[[bytes], None]]] = {
    target.__name__: target
    for target in (
        request,
        batch,
        rows,
        compressed,
        frame,
        stored_entry,
        cluster_commands,
        group_commands,
        snapshot,
        coordination,
        node_files,
        settings,
        kafka_request,
        kafka_batch,
        message_set,
        mirrored_batch,
        source_config,
        definitions,
        proxy_headers,
        selection,
        conditions,
        units,
        schemas,
        proto_text,
        registry_records,
        archive_keys,
        amqp_method,
        amqp_message,
        peer_listening,
        peer_dialling,
        client_http2,
        mqtt,
        rocketmq,
        token,
        archive,
    )
}
