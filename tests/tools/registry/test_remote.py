"""Reading another registry, whose answers differ from ours."""

import json
import socket
import time
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from quorumlog.errors import InvalidRequest, RegistryUnavailable
from quorumlog.schemas import remote
from quorumlog.tools.registry.records import Version
from quorumlog.tools.registry.remote import read_registry
from tests.harness.http_server import serving
from tests.harness.waiting import WAIT
from tests.node.tls.company import Company

SUBJECTS = {"a/b.proto": [1], "gone": [2], "only-a-level": [], "orders-value": [3, 4, 5]}
"""The ids of each subject's versions."""
DELETED = {2, 3}


def answer(path, subjects, page, extra):
    parts = [unquote(one) for one in urlsplit(path).path.split("/")[1:]]
    query = dict(parse_qsl(urlsplit(path).query))
    offset = int(query.get("offset", 0))
    shown = slice(offset, offset + page) if page else slice(None)
    hidden = () if query.get("deleted") == "true" else DELETED
    ids = subjects[parts[1]] if len(parts) > 1 else []
    versions = [number for number, one in enumerate(ids, 1) if one not in hidden]
    match parts:
        case ["subjects"]:
            return 200, list(subjects)[shown]
        case ["subjects", _, "versions"] if versions:
            return 200, versions[shown]
        case ["subjects", _, "versions", number] if int(number) in versions:
            return 200, {"id": ids[int(number) - 1], "version": int(number), "schema": '"int"', **extra}
        case ["config"] | ["config", "only-a-level"]:
            return 200, {"compatibilityLevel": "FULL"}
    return 404, {"error_code": 40408 if parts[0] == "config" else 40401, "message": "not found"}


def read(subjects=SUBJECTS, page=None, tls=None, host="127.0.0.1", **extra):
    """Read a registry with pages of `page` entries, as Confluent's has, or with no paging, as Karapace."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, body = answer(self.path, subjects, page, extra)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with serving(Handler, tls) as server:
        return read_registry(f"{'https' if tls else 'http'}://{host}:{server.server_port}", WAIT, lambda *_: None)


@pytest.mark.parametrize("page", [None, 2])
def test_all_versions_and_levels_are_read(page):
    found = read(page=page)
    assert found.versions == [
        Version(subject, number, one, deleted=one in DELETED)
        for subject, ids in SUBJECTS.items()
        for number, one in enumerate(ids, 1)
    ]
    assert found.levels == {None: "FULL", "only-a-level": "FULL"}


def test_a_private_ca_needs_no_key_usage_but_must_name_the_host(tmp_path, monkeypatch):
    monkeypatch.setattr("quorumlog.tools.registry.remote._RETRIES", 0)
    folder = Company(tmp_path).server("127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(folder / "ca.crt"))
    assert read(tls=folder).versions
    with pytest.raises(RegistryUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
        read(tls=folder, host="localhost")


def test_a_writer_waits_longer_than_a_reader_unless_told_otherwise(monkeypatch):
    class Busy(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            time.sleep(0.1)
            self.wfile.write(b'HTTP/1.0 200 OK\r\n\r\n{"id": 7, "subject": "s", "version": 1, "schema": "\\"int\\""}')

    monkeypatch.setitem(remote._DEFAULTS, "timeout", 0.01)
    with serving(Busy) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        assert remote.RemoteRegistry(url).register("s", remote.schema_argument('"int"')).id == 7
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(RegistryUnavailable, match="Timeout"):
        remote.RemoteRegistry(f"http://127.0.0.1:{silent.getsockname()[1]}", {"timeout": 0.01}).version("s")


def test_contexts_and_rules_are_refused():
    with pytest.raises(InvalidRequest, match="context"):
        read({":.staging:orders-value": [1]})
    with pytest.raises(InvalidRequest, match="has rules"):
        read(ruleSet={"domainRules": [{"name": "pii", "kind": "TRANSFORM", "mode": "WRITEREAD", "type": "ENCRYPT"}]})
    assert read(ruleSet={"domainRules": []}, metadata={"properties": {"owner": "shop"}}).versions
