"""Each kind of request meets each kind of fault, at a scripted server: a real store cannot be made to fail so."""

import multiprocessing
import threading
import time
from base64 import b64encode
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from quorumlog import ForkedProcess
from quorumlog.s3 import objects
from quorumlog.s3.errors import StoreError
from quorumlog.s3.settings import BucketUrl
from tests.harness.s3 import log_in

pytestmark = pytest.mark.processes

LISTING = (
    b"<ListBucketResult><Contents><Key>d/f</Key><Size>4</Size>"
    b"<LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>"
)
BODIES = {"GET": b"data", "PUT": b"", "POST": b"<DeleteResult><Deleted><Key>d/f</Key></Deleted></DeleteResult>"}
REQUESTS = [
    (lambda store: store.top(), ["d/f"]),
    (lambda store: store.sizes("d"), {"d/f": 4}),
    (lambda store: store.get("d/f", 9).data, b"data"),
    (lambda store: store.put("d/f", b"new"), None),
    (lambda store: store.put_if("d/f", b"new", None), True),
    (lambda store: store.put_if("d/f", b"new", '"1"'), True),
    (lambda store: store.delete(["d/f"]), None),
]


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def serve(self):
        sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, body = 200, LISTING if "list-type" in self.path else BODIES[self.command]
        fault = self.server.faults.pop(0) if self.server.faults else ""
        if self.command == "PUT" and self.headers["x-amz-checksum-sha256"] != b64encode(sha256(sent).digest()).decode():
            fault = "400 InvalidRequest"  # as with Object Lock
        if fault == "slow":
            time.sleep(0.6)
        if fault[:1].isdigit():
            status, body = int(fault[:3]), f"<Error><Key>d/f</Key><Code>{fault[4:]}</Code><Message/></Error>".encode()
            body = b"<DeleteResult>%s</DeleteResult>" % body if status == 200 else body
        head = b'HTTP/1.0 %d X\r\nETag: "1"\r\nContent-Length: %d\r\n\r\n' % (status, len(body))
        if fault not in ("closed", "stalled"):
            self.wfile.write((head + body)[: -3 if "midway" in fault else None])
        if "stalled" in fault:
            self.rfile.read()

    do_GET = do_PUT = do_POST = serve  # noqa: N815


@pytest.fixture(scope="module")
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, pytest.MonkeyPatch.context() as patch:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        log_in(patch, f"http://127.0.0.1:{server.server_port}")
        patch.setattr(objects, "sleep", lambda _: None)
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def store(server):
    return objects.Objects(BucketUrl("backups", ""), 30)


@pytest.mark.parametrize(
    "fault",
    [
        "closed",
        "closed midway",
        "400 RequestTimeout",
        "400 BadDigest",
        "403 RequestThrottled",
        "409 ConditionalRequestConflict",
        "429 Other",
        "502 Other",
    ],
)
def test_transient_faults_are_retried(server, store, fault):
    for request, result in REQUESTS:
        server.faults = [fault]
        assert (request(store), server.faults) == (result, [])


@pytest.mark.slow
def test_stalled_requests_are_retried_but_not_forever(server, monkeypatch):
    monkeypatch.setattr(objects, "ATTEMPTS_MIN", 20)  # on a busy machine, good attempts time out too
    store = objects.Objects(BucketUrl("backups", ""), 0.2)
    for request, result in REQUESTS:
        server.faults = ["stalled", "stalled midway"]
        assert request(store) == result
    monkeypatch.undo()
    server.faults = ["stalled"] * 9
    with pytest.raises(StoreError, match="in time"):
        store.put("d/f", b"new")


@pytest.mark.parametrize(
    ("fault", "attempts"), [("403 AccessDenied", 1), ("501 NotImplemented", 1), ("403 RequestTimeTooSkewed", 3)]
)
def test_lasting_faults_fail_quickly(server, store, fault, attempts):
    server.faults = [fault] * attempts
    with pytest.raises(StoreError):
        store.put("d/f", b"new")
    assert not server.faults


def test_the_lock_is_checked_before_each_attempt_to_delete(server, store):
    server.faults, checks = ["200 InternalError", "closed"], []
    store.delete(["d/f"], lambda: checks.append(len(server.faults)))
    assert checks == [2, 1, 0]


@pytest.mark.slow
def test_a_large_upload_may_take_longer_than_the_timeout(server):
    store = objects.Objects(BucketUrl("backups", ""), 0.2)
    data = bytes(10 * objects.BYTES_PER_SECOND_MIN)
    server.faults = ["slow"] * 6
    store.put("d/f", data)
    assert store.put_if("d/f", data, None)
    assert len(server.faults) == 4
    with pytest.raises(StoreError, match="in time"):  # it must end before the lock does
        store.put_if("d/f", data, None, guard=lambda: None)


@pytest.mark.parametrize(("fault", "needs_new_keys"), [("400 ExpiredToken", True), ("403 AccessDenied", False)])
def test_refused_keys_are_told_from_other_refusals(server, store, fault, needs_new_keys):
    for request, _ in REQUESTS:
        server.faults = [fault]
        with pytest.raises(StoreError) as refused:
            request(store)
        assert refused.value.needs_new_keys == needs_new_keys


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_gets_an_error_and_does_not_hang(server, store):
    def in_child():
        for one in (store, objects.Objects(BucketUrl("backups", ""), 30)):
            with pytest.raises(ForkedProcess):
                one.top()

    server.faults = []
    store.top()
    child = multiprocessing.get_context("fork").Process(target=in_child)
    child.start()
    child.join(30)
    child.kill()
    assert child.exitcode == 0


def test_the_endpoint_for_s3_is_given_to_obstore(server, monkeypatch):
    """Nothing is sent."""
    given = []
    monkeypatch.setattr(objects, "S3Store", lambda *_, config, **__: given.append(config["endpoint"]))
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", endpoint := f"http://127.0.0.1:{server.server_port}/s3")
    objects.Objects(BucketUrl("backups", ""), 30)
    assert set(given) == {endpoint}
