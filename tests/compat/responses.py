"""The part of the surface that a running node shows: exit codes, HTTP statuses and the keys of JSON output."""

import base64
import contextlib
import http.client
import io
import json
import sqlite3
import tempfile

from quorumlog.cli.main import main
from tests.compat.sample_part import PASSWORD, USER
from tests.harness.waiting import until

COMMANDS = """topic list; topic describe flushed; topic describe missing; group list; group describe flushed-readers;
    cluster status; queue list; queue describe flushed-queue; schedule list; amqp exchanges; amqp queues; amqp bindings;
    amqp vhosts; user list; acl list; acl status; quota list; limit list; cluster upgrade --dry-run;
    topic create new; topic delete new; amqp policies; delayed flushed-timers;
    mirror promote flushed-mirror --force; mirror status flushed-mirror; user permissions;
    queue peek flushed-retried; lookup flushed-index a"""
API_PATHS = """overview cluster topics topics/flushed topics/missing topics/flushed/records?from=start
    topics/flushed/partitions groups groups/flushed-readers queues queues/flushed-queue
    queues/flushed-queue.dead/records schedules amqp"""
API_PATHS_SINCE_0_3 = """topics/flushed-timers/delayed topics/flushed/consumers users acls quotas
    queues/flushed-retried/search queues/flushed-queue.dead/errors"""
MANAGEMENT_PATHS = """overview cluster-name nodes health/checks/alarms whoami users permissions definitions vhosts
    queues/flushed-amqp/orders queues/flushed-amqp/missing exchanges bindings policies topic-permissions user-limits"""
USAGE_ERROR = 2
# What is below these keys depends on the moment.
VARYING = {"findings", "problems", "totals"}


def keys(value, path=""):
    if isinstance(value, list):
        for item in value:
            yield from keys(item, f"{path}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            yield f"{path}.{key}"
            if key not in VARYING:
                yield from keys(item, f"{path}.{key}")


def request(address, method, path, body=None):
    login = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
    headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
    with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        document = json.load(response) if response.headers.get_content_type() == "application/json" else None
        return f"{method} {path}", [f"status={response.status}", *sorted(keys(document))]


def run(*words):
    output = io.TextIOWrapper(io.BytesIO(), write_through=True)
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(io.StringIO()):
        try:
            code = main(list(words))
        except SystemExit as error:
            code = error.code
    return code, output.buffer.getvalue()


def first_document(output):
    return json.JSONDecoder().raw_decode(output.decode() or "null")[0]  # records are printed one per line


def output_of(command, *arguments):
    code, output = run(*command.split(), *arguments, "--output", "json")
    if code != USAGE_ERROR:  # this version has the command
        yield f"output of {command}", [f"exit={code}", *sorted(keys(first_document(output)))]


def empty_outbox():
    from quorumlog import sql

    sql.create_tables(db := sqlite3.connect(":memory:"))
    return db


def command_outputs(bootstrap):
    for command in map(str.strip, COMMANDS.split(";")):
        yield from output_of(command, "-b", bootstrap)
    yield from output_of("outbox status", "--connect", f"{__name__}:empty_outbox")
    with tempfile.TemporaryDirectory() as folder:
        run("backup", "create", folder, "-b", bootstrap)
        yield from output_of("backup list", folder)


def responses(addresses):
    until(lambda: "status=200" in request(addresses["http"], "GET", "/readyz")[1])
    for path in ("/livez", "/readyz", "/metrics"):
        yield request(addresses["http"], "GET", path)
    if console := addresses.get("console"):
        for path in API_PATHS.split():
            yield request(console, "GET", f"/api/{path}")
        yield request(console, "POST", "/api/session", {"user": USER, "password": PASSWORD})
        yield request(console, "DELETE", "/api/session")
        yield request(console, "POST", "/api/topics", {"name": "posted"})
        yield request(console, "POST", "/api/topics/posted/records", {"value": "v"})
        yield request(console, "DELETE", "/api/topics/posted")
    if management := addresses.get("management"):
        for path in API_PATHS_SINCE_0_3.split():
            yield request(console, "GET", f"/api/{path}")
        for path in MANAGEMENT_PATHS.split():
            owner, facts = request(management, "GET", f"/api/{path}")
            yield f"management {owner}", facts
    yield from command_outputs(addresses["client"])
