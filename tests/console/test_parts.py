"""The console's logic that needs no cluster."""

import csv
import json
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dev.docs.markdown import ROOT
from quorumlog.console import search
from quorumlog.console.auth.logins import Login
from quorumlog.console.auth.sessions import SESSION_SECONDS, SESSIONS_PER_USER, Sessions
from quorumlog.console.downloads import csv_response
from quorumlog.console.routes import API
from quorumlog.console.search import NewestSearch, Search
from quorumlog.core.filters import Filter
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import ConfigError
from quorumlog.records import Record

pytestmark = pytest.mark.processes

PAGING = ("page", "per_page", "sort", "csv")
ENTRIES = st.lists(st.tuples(st.integers(0, 9), st.sampled_from([b"hit", b"miss", None])), max_size=12)


@given(st.lists(ENTRIES, max_size=3), st.integers(1, 5), st.integers(1, 20), st.integers(1, 20))
def test_cursors_yield_each_match_once_despite_gaps_bounds_and_unordered_times(logs, limit, bound, bytes_max):
    ends = dict(enumerate(map(len, logs)))
    records = [
        Record("t", p, at, time, None, value, (), 1) for p in ends for at, (time, value) in enumerate(logs[p]) if value
    ]
    cursor, found = dict.fromkeys(ends, 0), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(search, "RECORDS_MAX", bound)
        while cursor != ends:
            scan = Search(cursor, ends, Filter(text="hit"), limit)
            for partition, end in ends.items():
                scan.add([one for one in records if one.partition == partition and one.offset >= cursor[partition]])
                if not scan.exhausted:
                    scan.advance(partition, end)
            page, cursor = scan.result(bytes_max)
            assert len(page) <= limit
            assert scan.scanned <= bound
            found += page
    assert sorted(found, key=lambda one: one.partition) == [one for one in records if one.value == b"hit"]


@given(st.dictionaries(st.integers(0, 999), st.integers(0, 2)), st.integers(1, 20), st.integers(0, 1000))
def test_the_newest_records_are_found_across_gaps(partition_at, limit, local_start):
    records = [Record("t", partition, at, at, None, b"", (), 1) for at, partition in sorted(partition_at.items())]
    ends = dict.fromkeys(range(3), 1000)
    scan = NewestSearch(dict.fromkeys(ends, 0), ends, Filter(), limit, local_starts=dict.fromkeys(ends, local_start))
    while scan.pending:
        for partition in list(scan.pending):
            assert not scan.positions[partition] < local_start < scan.ends[partition]
            scan.add([one for one in records if one.partition == partition and one.offset >= scan.positions[partition]])
            scan.advance(partition, 1000)
        scan.next_round()
    assert scan.result(1) == (records[::-1][:limit], ends)


@given(st.lists(ENTRIES, max_size=3), st.integers(1, 5), st.sampled_from([1, 3, 100]))
def test_paging_back_ends_and_misses_no_match(logs, limit, bound):
    older, found = dict(enumerate(map(len, logs))), []
    records = [Record("t", p, at, time, None, value, (), 1) for p in older for at, (time, value) in enumerate(logs[p])]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(search, "RECORDS_MAX", bound)
        while ends := older:
            scan = NewestSearch(dict.fromkeys(ends, 0), ends, Filter(text="hit"), limit, window=1)
            while scan.pending and not scan.exhausted:
                for p in list(scan.pending):
                    scan.add([one for one in records if one.partition == p and one.offset >= scan.positions[p]])
                if not scan.pending:
                    scan.next_round()
            found += (page := scan.result(100)[0])
            older = scan.older(page)
            assert older != ends
    assert sorted(found if bound == 100 else set(found)) == [one for one in records if one.value == b"hit"]


@given(st.text(min_size=1), st.binary())
def test_text_is_found_however_json_has_escaped_it(text, noise):
    for value in json.dumps({"a": text}), json.dumps([json.dumps(text)]):
        assert Filter(text=text.casefold()).matches(Record("t", 0, 0, 0, value.encode(), noise, (), 1))


def test_a_field_is_compared_decoded_and_in_any_element_of_a_list():
    record = Record("t", 0, 0, 0, None, json.dumps({"a": [{"b": "ü"}, {"b": 2**70}], "c": None}).encode(), (), 1)
    hits, misses = ["a.b=ü", f"a.b = {2**70}", "c", "c=null"], ["b", "a=ü", "a.b=", "c.d"]
    assert [one for one in hits + misses if Filter(field=one).matches(record)] == hits
    assert not Filter(field="a").matches(record._replace(value=b"[" * 100_000))


def test_a_download_has_no_formula():
    cells = {"=1+1": "'=1+1", " @x": "' @x", "a;-1": "a;'-1", '\t=",\n': '\\t=",\\n', "Größe": "Größe", -1: "-1"}
    body = csv_response({"rows": {"items": [{"name": one} for one in cells], "pages": 1}}, "rows").body
    assert [row["name"] for row in csv.DictReader(body.decode("utf-8-sig").splitlines())] == list(cells.values())


def test_sessions_expire_and_one_user_cannot_displace_another():
    sessions, quiet = Sessions(), Login("quiet", "x")
    token = sessions.create(quiet, "id", 0)
    first, second, *_ = (sessions.create(Login("busy", "x"), "id", 0) for _ in range(SESSIONS_PER_USER + 1))
    assert [sessions.find(one, 1).login for one in (token, second)] == [quiet, Login("busy", "x")]
    assert sessions.find(first, 1) is None
    assert sessions.find(token, SESSION_SECONDS) is None


def test_a_console_beyond_loopback_needs_tls(tmp_path):
    config = NodeConfig(1, tmp_path, "127.0.0.1:1", "127.0.0.1:2", console_address="0.0.0.0:3")
    with pytest.raises(ConfigError, match=r"console_address.*--insecure"):
        config.check_private()


@pytest.mark.slow
def test_a_node_imports_none_of_the_libraries():
    code = "import sys, quorumlog.node.commands, quorumlog.node.server; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"jinja2", "starlette", "uvicorn", "quorumlog.cli"} & set(modules)


def test_the_manual_lists_every_endpoint_with_its_parameters():
    rows = (ROOT / "docs/reference/console.md").read_text().splitlines()
    for endpoint in API:
        (row,) = (row for row in rows if row.startswith(f"| `{endpoint.method} {endpoint.path.replace(':text', '')}`"))
        assert all(f"`{name}`" in row for name in endpoint.parameters.split() if name not in PAGING), row
