"""What the conditions of a search select, and which are refused."""

import pytest

from quorumlog.core.filters import Filter
from quorumlog.errors import InvalidRequest
from quorumlog.records import Record

VALUE = b"""{"status": 503, "price": 1.50, "id": "9007199254740993", "zip": "007", "level": "error", "ok": true,
"title": "war and peace",
"query": "a=1 and b=2", "log.level": "warn", "http": {"response.bytes": 9}, "a>b": 1, "dc:id": 1,
"tags": ["a", "b"], "none": [], "items": [{"n": 1}, {"n": 12}], "at": "2026-01-31T13:00:00+02:00", "home": "~/x"}"""
HEADERS = (("tries", b"12"), ("etag", b'"x"'), ("via", b"a"), ("via", b"b"), ("null", None), ("binary", b"\xff"))
RECORD = Record("t", 0, 0, 0, None, VALUE, HEADERS, 1)


@pytest.mark.parametrize(
    ("part", "hit", "miss"),
    [
        ("field", "status>=503", "status>503"),
        ("field", " status < 1e3 ", "status<=99"),
        ("field", "status!=200", "status!=503.0"),
        ("field", "status==503", "missing!=200"),
        ("field", "price=1.5", "zip=7"),
        ("field", "id>9007199254740992", "ok>0"),
        ("field", 'level="error"', "level>0"),
        ("field", "level='error' AND status>0", "level=error and status<500"),
        ("field", "status>=500&&status<600", "status<500 && level=error"),
        ("field", ["status>=500", "level"], ["level", "status<500"]),
        ("field", "title=war and peace", "title=war"),
        ("field", 'query="a=1 and b=2" and "a>b"=1', "query=a=1 and b=2"),
        ("field", "log.level=warn and http.response.bytes<10", "log"),
        ("field", ['"dc:id"', "dc:id=1"], '"status:503"'),
        ("field", "tags!=c and none!=c", "tags!=a"),
        ("field", "items.n>9", "items.n>12"),
        ("field", "at>=2026-01-31 and at<2026-01-31T12:00", "at>2026-01-31T11:00:00Z"),
        ("field", "home=~/x", "home="),
        ("header", "tries>9 and via=b", "via!=a"),
        ("header", ['etag="x"', "null", "binary!=x"], ["etag", "null="]),
        ("text", ["PEACE", "warn"], ["peace", "quiet"]),
    ],
)
def test_a_condition_selects(part, hit, miss):
    assert Filter(**{part: hit}).matches(RECORD)
    assert not Filter(**{part: miss}).matches(RECORD)


@pytest.mark.parametrize(
    "text",
    [
        *("=1", ">5", "!a", "a>", "a>=5xx", "a=>5", "a=<5", "a<>5", "a===5", "a=~x", "a~x", "a>nan", "1<a<5"),
        *("a=1 or a=2", "a=1||a=2", "a=1,b>2", "a=1 b!=2", "a and b=1", "a>1 and", "a in (1, 2)", '"a', '"a" b'),
        *(".a=1", "$.a=1", "a[0].b=1", "a..b", r'a="\x"', "a:5", "a: x", "a:>=5", "a 5", "a is null"),
        pytest.param("a=" + "x" * 10_000, id="long"),
    ],
)
def test_what_cannot_be_parsed_is_refused(text):
    for part in "field", "header":
        with pytest.raises(InvalidRequest):
            Filter(**{part: text})


@pytest.mark.parametrize("given", ["a!=", "a=1 and b!= ", "a!= and b=1", ["a=1", ""], []])
def test_an_unset_variable_selects_nothing_to_change(given):
    with pytest.raises(InvalidRequest):
        Filter(field=given).refuse_empty()
