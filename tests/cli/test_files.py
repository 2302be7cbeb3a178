"""Files into topics and out again, and mistyped input, against a real node."""

import asyncio
import dataclasses
import json
import secrets
import sys
import time
from types import SimpleNamespace

import pyarrow.parquet
import pydantic
import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.proto import client_pb2 as pb
from tests.harness.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def node():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(node):
    with node.connect() as client:
        yield client


@pytest.fixture
def run(node, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def run(line, code=0):
        result = main([*line.split(), "-b", node.bootstrap])
        output = capsys.readouterr()
        assert result == code, output
        return output

    return run


def new_topic(client, partitions=1):
    return client.topics.create(f"t{secrets.token_hex(4)}", partitions=partitions).name


def stored(client, topic):
    with client.consumer(topic, stop="latest") as consumer:
        return sorted(consumer)


@pytest.fixture(scope="module")
def awkward(client):
    """A topic of two partitions whose records a careless format would change."""
    topic = new_topic(client, 2)
    with client.producer() as producer:
        for number, data in enumerate([None, b"", bytes(range(256)), "\ufeffé\r\n\x9b\u2028".encode(), b"\x1b[2J"]):
            headers = [("h", data), ("h", b"again")]
            producer.send(topic, data, key=data, headers=headers, partition=number % 2, timestamp=time.time() + number)
    return topic


KEYED = [(b"k", "é".encode()), (b"k", b"b:c")]
ROW = [(b"007", '{"id":"007","note":"é,\\n\\nb"}'.encode())]
GOOD = {
    "bom.txt -K :": ("\ufeffk:é\r\n\r\nk:b:c".encode(), KEYED),
    "utf16.txt -K :": ("k:é\r\nk:b:c\r\n".encode("utf-16"), KEYED),
    "binary.txt": (b"\xe9\0\ra \n \n", [(None, b"\xe9\0\ra "), (None, b" ")]),
    "raw.csv --raw": (b"\xff\xfea\r\n\n", [(None, b"\xff\xfea\r"), (None, b"")]),
    "a.jsonl --key-field u.ID": (b'\n{"u": {"id": 1.10}}\n \n', [(b"1.10", b'{"u": {"id": 1.10}}')]),
    "a.csv --key-field id": ('id,note\n007,"é,\n\nb"\n'.encode(), ROW),
    "excel.CSV --key-field ID --encoding cp1252 --skip-lines 1": (
        b'Title\r\nid;note;\r\n;;\r\n007;"\xe9,\n\nb";\r\n',
        ROW,
    ),
}
BAD = {
    "a.jsonl": (b'{"a":1}\n{"a":\n', "line 2 is not JSON"),
    "a.jsonl --key-field a": (b'{"a":1}\n{"b":1}\n', "line 2 has no field 'a'"),
    "a.json": (b"[1,2]", "JSON array"),
    "a.txt --format records": (b'{"value":"a"}\n{"value":1}', "line 2 is not an exported record: value must be"),
    "title.csv": (b"Title\na;b\n1;2\n", "--skip-lines"),
    "long.csv": (b'a,b\n1,"2\n"\n1,2,3\n', "line 4 has 3 cell"),
    "quote.csv": (b'a,b\n1,2\n1,"2\n3,4\n', "line 3 is not valid CSV"),
    "latin.csv": (b"a\n\xe9\n", "--encoding cp1252"),
    "cut.txt": ("a\nb".encode("utf-16")[:-1], "not valid UTF-16"),
    "a.txt missing.txt": (b"a\n", "cannot read missing.txt"),
}


@pytest.mark.main_path
@pytest.mark.parametrize("arguments", GOOD)
def test_files_become_records(run, client, tmp_path, arguments):
    (name, _, options), (data, expected), topic = arguments.partition(" "), GOOD[arguments], new_topic(client)
    (tmp_path / name).write_bytes(data)
    assert f"quorumlog: {len(expected)} record" in run(f"produce {topic} {options} {name}").err
    assert [(record.key, record.value) for record in stored(client, topic)] == expected


def test_a_malformed_file_is_explained_and_nothing_of_it_is_sent(run, client, tmp_path):
    topic = new_topic(client)
    for arguments, (data, cause) in BAD.items():
        (tmp_path / arguments.split()[0]).write_bytes(data)
        assert cause in run(f"produce {topic} {arguments}", code=1).err
    assert stored(client, topic) == []


def test_records_before_a_refused_one_are_delivered_and_counted(run, client, tmp_path):
    topic = new_topic(client)
    (tmp_path / "a").write_text("a\nb\n" + "c" * (2 << 20))
    assert "2 records sent before this error" in run(f"produce {topic} a", code=1).err
    assert len(stored(client, topic)) == 2


def test_json_output_is_read_back_without_loss(run, client, awkward, tmp_path):
    exported = run(f"consume {awkward} --until end --output json").out
    assert "\x9b" not in exported
    (tmp_path / "a.jsonl").write_text(exported)
    copy, smaller = new_topic(client, 2), new_topic(client)
    run(f"produce {copy} a.jsonl")
    assert [record[1:7] for record in stored(client, copy)] == [record[1:7] for record in stored(client, awkward)]
    assert "--repartition" in run(f"produce {smaller} a.jsonl", code=1).err
    run(f"produce {smaller} a.jsonl --repartition")
    assert len(stored(client, smaller)) == 5


def as_records(table):
    rows = table.to_pylist()
    for row in rows:
        row["timestamp"] = pytest.approx(row["timestamp"].timestamp(), abs=1e-4, rel=0)
        row["headers"] = tuple((header["name"], header["value"]) for header in row["headers"])
    return sorted(quorumlog.Record(**row) for row in rows)


def test_parquet_export_keeps_every_field_and_commits_only_on_success(run, client, awkward):
    assert "cannot write" in run(f"consume {awkward} -g export --parquet no/a.parquet", code=1).err
    run(f"consume {awkward} -g export --parquet a.parquet")
    run("consume missing --parquet a.parquet", code=1)
    assert as_records(pyarrow.parquet.read_table("a.parquet")) == stored(client, awkward)
    run(f"consume {awkward} -g export --parquet b.parquet")
    assert pyarrow.parquet.read_table("b.parquet").num_rows == 0


def test_to_arrow_reads_in_parts_and_commits_only_when_told(client, awkward):
    with client.consumer(awkward, group="arrow", commit="manual", stop="latest") as consumer:
        parts = [consumer.to_arrow(max_records=4), consumer.to_arrow(), consumer.to_arrow()]
        assert client.groups.describe("arrow").lag == 5
        consumer.commit()
    assert [part.num_rows for part in parts] == [4, 1, 0]
    assert as_records(pyarrow.concat_tables(parts)) == stored(client, awkward)
    assert client.groups.describe("arrow").lag == 0
    with client.consumer(awkward, start="latest") as consumer:
        assert consumer.to_arrow(timeout="10ms").num_rows == 0
    for options, cause in [({}, "never return"), ({"group": "arrow", "stop": "latest"}, "automatic commits")]:
        with client.consumer(awkward, **options) as consumer, pytest.raises(quorumlog.InvalidRequest, match=cause):
            consumer.to_arrow()


@pytest.mark.parametrize(
    "kind",
    [
        dataclasses.make_dataclass("Row", [("partition", int)]),
        pydantic.create_model("Row", partition=int),
        pb.TopicPartition,
    ],
)
def test_to_arrow_makes_structs_of_decoded_values(client, kind):
    topic = new_topic(client)
    with client.producer(value_codec=kind) as producer:
        producer.send(topic, None).result()
        producer.send(topic, kind(partition=7))
    with client.consumer(topic, stop="latest", value_codec=kind) as consumer:
        assert consumer.to_arrow().flatten()["value.partition"].to_pylist() == [None, 7]


def test_a_failed_to_arrow_skips_nothing(node, client):
    topic = new_topic(client)
    with client.producer() as producer:
        producer.send_many(topic, [b"1", b"a"])
    codec = SimpleNamespace(encode=bytes, decode=lambda data: int(data) if data.isdigit() else object())

    async def read():
        async with quorumlog.aio.connect(node.bootstrap) as other:
            consumer = other.consumer(topic, stop="latest", value_codec=codec)
            with pytest.raises(quorumlog.InvalidRequest, match="one Arrow type"):
                await consumer.to_arrow()
            return await consumer.to_arrow(max_records=1)

    assert asyncio.run(read())["value"].to_pylist() == [1]


def test_last_records_and_relative_times_over_several_topics(run, client):
    one, two = new_topic(client), new_topic(client, 2)
    with client.producer() as producer:
        for topic, hours in [(one, 9), (two, 7), (one, 5), (two, 3), (two, 1)]:
            producer.send(topic, b"%d" % hours, partition=0, timestamp=time.time() - hours * 3600)
    assert run(f"consume {one} {two} --last 4").out.split() == ["7", "5", "3", "1"]
    assert sorted(run(f"consume {one},{two} -o -1 --until end").out.split()) == ["1", "5"]
    assert sorted(run(f"consume {one} -o @-5h30m --until @-2h {two}").out.split()) == ["3", "5"]


def test_control_characters_do_not_reach_the_terminal(run, node, awkward, monkeypatch):
    with quorumlog.connect(node.bootstrap, client_id="a\x1b[2J") as other, other.consumer(awkward, group="g") as member:
        member.poll(timeout=60)
        assert "a\\x1b[2J" in run("group describe g").out
    assert run(f"consume {awkward} --last 1").out == "\x1b[2J\n"
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert run(f"consume {awkward} --last 1").out == "\\x1b[2J\n"
    assert run(f"consume {awkward} --last 1 --raw").out == "\x1b[2J\n"


def test_group_reset_checks_the_range_and_reports_a_new_group(run, awkward):
    assert "[1] starts at 0 and ends at 2" in run(f"group reset biling -t {awkward} --to 3", code=1).err
    assert "did not exist and was created" in run(f"group reset biling -t {awkward} --to 2").err
    assert run(f"group reset biling -t {awkward} --to end").err == ""


def test_doctor_finds_a_group_beyond_the_end_and_its_fix_works(run, client, awkward, caplog):
    client.groups.reset("stuck", awkward, to={0: 99, 1: 2})
    assert "beyond the end" in caplog.text
    assert f"{awkward}[0]" in run("group describe stuck").err
    finding = json.loads(run("doctor --output json", code=1).out)["findings"][0]
    assert finding["subject"] == "group stuck"
    run(finding["fix"].partition("quorumlog ")[2])
    assert "group stuck" not in run("doctor").out


def test_a_dry_run_of_alter_shows_the_real_topic(run, awkward):
    output = run(f"topic alter {awkward} -c retention.ms=1d --dry-run --timeout 1m").out
    assert "2 partitions, 1 replicas, retention.ms=86400000" in output


def test_a_mistyped_address_is_refused(node):
    host, port = node.bootstrap.split(":")
    for address in (f"{host}:{int(port) + 65536}", f"{host}:{port};{host}:{port}", f'"{host}:{port}"'):
        with pytest.raises(quorumlog.InvalidRequest, match="not a valid host:port"):
            quorumlog.connect(address)
