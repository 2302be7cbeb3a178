"""What a mirror reads: client properties, Kafka's batches, and end offsets."""

import pytest

from quorumlog.errors import InvalidRequest
from quorumlog.proto.internal_pb2 import MirrorReport
from quorumlog.tools.mirror.kafka_batches import committed_batches
from quorumlog.tools.mirror.properties import KafkaLogin, read_login
from quorumlog.tools.mirror.source import Fetched, MirrorError
from quorumlog.tools.mirror.tombstones import TombstoneWatch
from tests.node.listeners.kafka.batches import batch_of
from tests.node.tls.pki import Pki

SASL = "# for the mirror\nsecurity.protocol = sasl_plaintext \nsasl.mechanism: PLAIN\nacks all\n"


def read(folder, text, encoding="utf-8"):
    (folder / "client.properties").write_text(text, encoding, newline="\r\n")
    return read_login(folder / "client.properties")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "login",
    [
        'sasl.username=app\nsasl.password=ä"#;\\n=',
        'sasl.jaas.config=a.B required \\\n  username="app" \\\n  password=' + r'"\u00e4\\"#;\\\\n\=";',
        r"""sasl.jaas.config=a.B required password='ä"#;\\\\n=' username=app;""",
    ],
)
def test_java_and_librdkafka_files_give_the_same_login(tmp_path, login, encoding):
    assert read(tmp_path, SASL + login, encoding) == KafkaLogin("SASL_PLAINTEXT", "PLAIN", "app", 'ä"#;\\n=')


def test_certificates_may_stand_in_the_file(tmp_path):
    tls, text = Pki(tmp_path).client(), "security.protocol=SSL\n"
    files = {"truststore.certificates": "ca.crt", "keystore.key": "tls.key", "keystore.certificate.chain": "tls.crt"}
    for name, file in files.items():
        text += f"ssl.{name}=" + " \\\n".join((tls / file).read_text().splitlines()) + "\n"
    assert len(read(tmp_path, text).tls.get_ca_certs()) == 1


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "no settings"),
        ("sasl.password=hunter2", "security.protocol"),
        (SASL + 'sasl.jaas.config=a.B required\nusername="a" password="hunter2";', "no login"),
        (SASL + "sasl.mechanism=GSSAPI", "SCRAM-SHA-512"),
        ('{"password": "hunter2"}', "line 1"),
        ("security.protocol=SSL\nssl.keystore.key=hunter2", "not PEM"),
        ("security.protocol=SSL\nssl.keystore.location=hunter2", "ssl.keystore.location"),
    ],
)
def test_an_error_names_the_cause_and_no_secret(tmp_path_factory, text, cause):
    with pytest.raises(InvalidRequest, match=cause) as raised:
        read(tmp_path_factory.mktemp("config"), text)
    assert "hunter2" not in str(raised.value)


def log_of(*batches):
    return b"".join(offset.to_bytes(8) + batch[8:] for offset, batch in enumerate(batches))


def test_interleaved_transactions_keep_only_what_was_committed():
    data, marker = ({n: batch_of(producer=(n, 0, 0), attributes=bits) for n in (0, 1)} for bits in (0x10, 0x30))
    log = log_of(data[0], data[1], batch_of(), marker[0], data[0], marker[1], marker[0], data[0], data[1])
    fetched = committed_batches(log[:-1], [(0, 7), (0, 0)], Fetched((), 0, 0))
    assert ([batch.base_offset for batch in fetched.batches], fetched.end) == ([1, 2, 4], 8)


@pytest.mark.parametrize(("bad", "cause"), [(batch_of(magic=1), "0.11"), (batch_of()[:-1] + b"x", "damaged")])
def test_copying_stops_just_before_an_unreadable_batch(bad, cause):
    assert committed_batches(log_of(batch_of(), bad, batch_of()), (), Fetched((), 0, 0)).end == 1
    with pytest.raises(MirrorError, match=cause):
        committed_batches(bad, (), Fetched((), 0, 0))


@pytest.mark.parametrize(
    ("rounds", "warns"),
    [
        pytest.param([(0, 5, 5), (25, 6, 6)], True, id="stopped"),
        pytest.param([(0, 5, 5), (25, 5, 5), (26, 6, 5)], False, id="stopped while the topic was idle"),
        pytest.param([(hour, 6, 5) for hour in range(26)], True, id="blocked"),
        pytest.param([(hour, hour + 1, hour) for hour in range(99)], False, id="always a little behind"),
    ],
)
def test_tombstones_may_be_missed_only_if_records_wait_too_long(rounds, warns):
    before = MirrorReport()
    watch, warned = TombstoneWatch(0), False
    for hour, there, here in rounds:
        report = MirrorReport(source_ends=[there], copied_ends=[here])
        warned |= watch.may_have_missed(before, report, 86_400_000, {}, hour * 3600_000)
        watch.advance(report, hour * 3600_000)
        before = report
    assert warned == warns


@pytest.mark.parametrize(
    ("hours", "removed_below", "warns"),
    [
        pytest.param(25, 5, False, id="held"),
        pytest.param(25, 6, True, id="not held"),
        pytest.param(0, 7, False, id="removed before the first copy"),
        pytest.param(0, 8, True, id="removed under a retention that was lower for a while"),
    ],
)
def test_a_source_that_tells_what_it_has_removed_is_believed(hours, removed_below, warns):
    before, report = MirrorReport(source_ends=[7], copied_ends=[5]), MirrorReport(source_ends=[9], copied_ends=[9])
    assert TombstoneWatch(0).may_have_missed(before, report, 86_400_000, {0: removed_below}, hours * 3600_000) == warns
