"""What `LogHandler` sends: the format, the key and the headers."""

import dataclasses
import io
import json
import logging
import logging.config
import logging.handlers
import queue
import subprocess
import sys
from collections import defaultdict
from collections.abc import Mapping
from datetime import datetime
from decimal import Decimal

import pytest

import quorumlog
from quorumlog.proto.queue_headers import TAG
from quorumlog.sync.log_cutting import cut_line
from quorumlog.sync.log_format import JsonLineFormatter

pytestmark = pytest.mark.processes


def parsed(line):
    """Parse as strictly as PostgreSQL does."""
    fields = json.loads(line, parse_constant=pytest.fail)
    json.dumps(fields, ensure_ascii=False).encode()  # refuses a lone surrogate
    return fields


def line_of(message="m", **attributes):
    record = logging.makeLogRecord({"msg": message, "name": "shop", "levelname": "INFO", **attributes})
    return parsed(JsonLineFormatter().format(record))


def stored(cluster):
    with quorumlog.connect(cluster.bootstrap) as client, client.consumer("logs", stop="latest") as consumer:
        return list(consumer)


@pytest.fixture
def handler(fake):
    fake.create("logs", 1)
    made = quorumlog.LogHandler("logs", fake.bootstrap, flush_timeout=60)
    yield made
    made.close()


def test_a_line_is_json_with_the_exception_and_the_extra_fields(fake, handler):
    log = logging.Logger("shop.pay")  # noqa: LOG001 - outside the tree that other tests share
    log.addHandler(handler)
    try:
        raise KeyError("card")
    except KeyError:
        log.exception("order %d: café", 7, extra={"user": {"id": 3}}, stack_info=True)
    handler.flush()
    [record] = stored(fake)
    line = parsed(record.value)
    assert datetime.fromisoformat(line["time"]).utcoffset() is not None
    assert datetime.fromisoformat(line.pop("time")).timestamp() == pytest.approx(record.timestamp, abs=0.002, rel=0)
    assert line.pop("exception").endswith("KeyError: 'card'")
    assert __file__ in line.pop("stack")
    assert line == {"level": "ERROR", "logger": "shop.pay", "message": "order 7: café", "user": {"id": 3}}
    assert "café".encode() in record.value  # so that a text search finds it
    assert record.key is None  # or a compacted topic would silently keep one line of each process


class Unprintable:
    def __repr__(self):
        raise RuntimeError


def circular():
    outer = [1]
    outer += [outer, outer]
    return outer


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        pytest.param([1, float("nan"), {"a": float("-inf")}], [1, "nan", {"a": "-inf"}], id="not-finite"),
        pytest.param({(1, 2): 3}, {"(1, 2)": 3}, id="tuple-key"),
        pytest.param(circular(), [1, "...", "..."], id="circular"),
        pytest.param({"\\\udc80": "\ud83d"}, {r"\\udc80": r"\ud83d"}, id="surrogates"),
        pytest.param(datetime(2026, 1, 31), "2026-01-31T00:00:00", id="datetime"),
        pytest.param(Unprintable(), None, id="unprintable"),
        pytest.param(10**5000, None, id="huge"),
    ],
)
def test_a_value_that_json_cannot_hold_costs_no_other_field(value, expected):
    line = line_of(odd=value, other=[1])
    assert (line["message"], line["other"]) == ("m", [1])
    assert line["odd"] == expected if expected else line["odd"]


def test_numpys_numbers_stay_numbers():
    numpy = pytest.importorskip("numpy")
    line = line_of(rows=numpy.int64(2**62 + 1), means=[numpy.float32(1.5), numpy.float32("nan")])
    assert (line["rows"], line["means"]) == (2**62 + 1, [1.5, "nan"])


def test_a_dataclass_hides_the_fields_that_its_repr_hides():
    @dataclasses.dataclass
    class Login:
        user: str
        password: str = dataclasses.field(repr=False)
        parent: object = None

    line = line_of(login=Login("ada", "secret", Login("root", "secret")), odd=[Login(float("nan"), "secret")])
    assert line["login"] == {"user": "ada", "parent": {"user": "root", "parent": None}}
    assert "secret" not in str(line)


class Request(Mapping):
    """Like Starlette's, which is a mapping, and Django's, whose text has the query string."""

    def __repr__(self):
        return "/reset?token=secret"

    def __iter__(self):
        return iter(["query_string"])

    def __getitem__(self, name):
        return "token=secret"

    def __len__(self):
        return 1


def test_only_plain_data_is_sent_at_any_depth():
    holder = dataclasses.make_dataclass("Holder", ["request"])
    request = Request()
    nested = [{"a": (request, 1)}, {request.__repr__: 2, (request.__repr__,): 3}, holder(request), OSError(request)]
    line = line_of({"message": request, "logged": request}, request=request, nested=nested, price=Decimal("1.50"))
    assert "secret" not in str(line)
    assert (line["request"], line["nested"][0], line["price"]) == ("<Request>", {"a": ["<Request>", 1]}, "1.50")


def test_the_arguments_of_a_celery_task_are_left_out(caplog):
    celery = pytest.importorskip("celery")

    def divide(by, password, token):
        return 1 / by

    with celery.Celery(set_as_current=False) as app, caplog.at_level(logging.INFO, "celery"):
        task = app.task(divide, name="divide", shared=False)
        for by in 1, 0:
            task.apply([by, "hunter2"], {"token": "hunter2"})
    lines = [parsed(JsonLineFormatter().format(record)) for record in caplog.records]
    assert [line["data"]["name"] for line in lines if "data" in line] == ["divide", "divide"]
    assert "hunter2" not in str(lines)


def cut(bytes_max=1 << 20, **attributes):
    record = logging.makeLogRecord({"msg": "m", "name": "shop", "levelname": "INFO", **attributes})
    line = cut_line(JsonLineFormatter().format(record).encode(), bytes_max)
    assert len(line) <= bytes_max
    assert b"cut from" in line
    return parsed(line)


@pytest.mark.parametrize("body", ["x" * 2_000_000, "é" * 600_000, ["y" * 99] * 20_000], ids=["text", "utf8", "list"])
def test_a_huge_extra_field_is_cut_so_that_the_line_fits_a_topic(body):
    line = cut(msg="m" * 5000, body=body, other="y" * 5000)
    assert (line["message"], line["other"]) == ("m" * 5000, "y" * 5000)
    assert len(line["body"]) < 2000
    assert line["body"].endswith(" bytes)")


@pytest.mark.parametrize("filling", ["x", "\0", "\udc80", "🙂\n"], ids=["text", "escaped", "surrogate", "lines"])
@pytest.mark.parametrize("bytes_max", [2000, 40_000])
def test_long_texts_keep_their_beginning_and_end(filling, bytes_max):
    text = f"first {filling * bytes_max} last"
    line = cut(bytes_max, msg=text, exc_text=text, stack_info=text, order=7)
    assert line["order"] == 7
    for name in "message", "exception", "stack":
        assert line[name].startswith("first")
        assert line[name].endswith("last")


def test_a_cut_traceback_keeps_the_frames_between_long_errors():
    error = f"KeyError: {'x' * 600_000}"
    assert "\n  File shop.py\nKeyError" in cut(exc_text=f"{error}\n  File shop.py\n{error}")["exception"]


def test_too_many_fields_are_left_out():
    assert cut(2000, **{f"field{number}": number for number in range(500)})["message"] == "m"


@pytest.mark.parametrize("formatter", [None, logging.Formatter()], ids=["json", "text"])
@pytest.mark.parametrize("limit", [None, 3000, 2 << 20])
def test_a_line_is_cut_to_its_topics_limit_before_and_after_the_lookup(fake, formatter, limit):
    fake.create("logs", 1)
    if limit:
        fake.limits["logs"] = limit
    handler = quorumlog.LogHandler("logs", fake.bootstrap, key="k" * 1000, flush_timeout=60)
    handler.setFormatter(formatter)
    for _ in range(2):
        handler.handle(logging.makeLogRecord({"msg": "x" * 1_300_000, "levelno": logging.ERROR}))
        handler.flush()
    assert handler._producer()._producer._core.buffered_bytes == 0
    handler.close()
    lines = fake.values("logs")
    assert [b"cut from 1300000" in line for line in lines] == [limit != 2 << 20] * 2
    assert max(map(len, lines)) + 1000 < (limit or 1 << 20)


@pytest.mark.parametrize("error", [KeyError("card"), ExceptionGroup("all", [KeyError("card")])], ids=["one", "group"])
def test_a_line_is_the_same_behind_a_queue(error):
    direct = logging.StreamHandler(io.StringIO())
    direct.setFormatter(JsonLineFormatter())
    records = queue.Queue()
    log = logging.Logger("shop")  # noqa: LOG001 - outside the tree that other tests share
    log.handlers = [direct, logging.handlers.QueueHandler(records)]
    try:
        raise error
    except Exception:
        log.exception("order %d\nfailed", 7, stack_info=True)
    assert parsed(direct.format(records.get())) == parsed(direct.stream.getvalue())


def test_fields_of_the_program_replace_no_others():
    logged = {"message": "paid", "name": "ada", "time": 1, "user": "a"}
    line = line_of(logged, level=3, exception="none", user="b")
    assert len(logged) == 4
    assert isinstance(line.pop("time"), str)
    assert line == {
        "level": "INFO",
        "logger": "shop",
        "message": "paid",
        "name": "ada",
        "user": "a",
        "extra_time": 1,
        "extra_level": 3,
        "extra_exception": "none",
        "extra_user": "b",
    }


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, '{"time"'),
        ({"style": "{"}, '{"time"'),
        ({"format": "%(message)s!"}, "hello!"),
        ({"format": "%(levelname)s:%(name)s:%(message)s"}, "WARNING:root:hello"),
    ],
)
def test_basic_config_replaces_json_only_with_a_format(fake, handler, monkeypatch, options, expected):
    root = logging.RootLogger(logging.WARNING)
    with monkeypatch.context() as patch:
        patch.setattr(logging, "root", root)
        console = logging.StreamHandler(io.StringIO())
        logging.basicConfig(handlers=[handler, console], **options)
    root.warning("hello")
    handler.flush()
    assert fake.values("logs")[0].decode().startswith(expected)
    assert "{" not in console.stream.getvalue()


def test_a_formatter_holds_behind_a_queue(fake, handler):
    lines = queue.Queue()
    listener = logging.handlers.QueueListener(lines, handler)
    for formatter in None, logging.Formatter(logging.BASIC_FORMAT):
        handler.setFormatter(formatter)
        listener.start()
        logging.handlers.QueueHandler(lines).handle(
            logging.makeLogRecord({"msg": "m", "levelno": logging.INFO, "name": "shop", "user": 3})
        )
        listener.stop()
    handler.flush()
    default, own = fake.values("logs")
    assert parsed(default)["user"] == 3
    assert own.endswith(b":shop:m")


@pytest.mark.parametrize("name", ["shop", lambda record: record.name])
def test_dict_config_gives_a_key_headers_a_tag_and_a_formatter(fake, name):
    fake.create("logs", 1)
    options = {"class": "quorumlog.LogHandler", "topic": "logs", "bootstrap": fake.bootstrap, "flush_timeout": 60}
    options |= {"key": name, "headers": {"app": "cfg://app"}, "tag": name, "formatter": "plain"}
    config = {"app": "till", "formatters": {"plain": logging.Formatter()}, "handlers": {"topic": options}}
    configurator = logging.config.DictConfigurator(config)  # `dictConfig` would close pytest's handlers
    handler = configurator.configure_handler(configurator.config["handlers"]["topic"])
    handler.handle(logging.makeLogRecord({"msg": "m", "levelno": logging.INFO, "name": "shop"}))
    handler.close()
    [record] = stored(fake)
    assert (record.key, record.value, record.headers) == (b"shop", b"m", (("app", b"till"), (TAG, b"shop")))


@pytest.mark.parametrize("options", [{"key": 7}, {"headers": {"a": 7}}, {"headers": "a=b"}, {"tag": ""}])
def test_a_bad_argument_is_refused_at_once(options):
    with pytest.raises(quorumlog.InvalidRequest):
        quorumlog.LogHandler("logs", "127.0.0.1:1", **options)


def test_added_partitions_do_not_move_a_process(fake):
    def log(key):
        handler.handle(logging.makeLogRecord({"msg": "x" * 20_000, "levelno": logging.INFO, "key": key}))
        handler.flush()

    fake.create("logs", 2)
    handler = quorumlog.LogHandler("logs", fake.bootstrap, key=lambda record: record.key, flush_timeout=60)
    log(None)
    known = fake.topics["logs"]
    fake.create("logs", 64)[:2] = known
    inner = handler._producer()._producer
    handler._client._session.call(inner._cluster.refresh(["logs"], 60))
    for key in [None] * 10 + list("abcdef"):
        log(key)
    handler.close()
    records = stored(fake)
    assert len({record.partition for record in records if record.key is None}) == 1
    assert max(record.partition for record in records) >= 2


FORKING = """
import logging, os, sys, quorumlog
logging.basicConfig(handlers=[quorumlog.LogHandler("logs", sys.argv[1], flush_timeout=60)])
def write(numbers):
    for number in numbers:
        logging.warning("x" * 500, extra={"pid": os.getpid(), "number": number})
write(range(300))
if not os.fork():
    write(range(600))
    os._exit(0)
logging.root.handlers[0].close()  # as `dictConfig` does to a handler that stays in use
write(range(300, 600))
os.wait()
"""


@pytest.mark.slow
def test_each_process_has_its_lines_in_one_partition_in_order(fake):
    fake.create("logs", 16)
    subprocess.run([sys.executable, "-c", FORKING, fake.bootstrap], check=True, timeout=100)
    numbers = defaultdict(list)
    for record in stored(fake):
        line = parsed(record.value)
        numbers[line["pid"], record.partition].append(line["number"])
    assert list(numbers.values()) == [list(range(600))] * 2
