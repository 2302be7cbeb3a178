"""The private names of other libraries that the source uses. Each exists, and its library is capped.

`make test-oldest` looks for them in the lowest releases too. CONTRIBUTING.md says how to raise a cap.
"""

import ast
import inspect
import re
from functools import cache
from importlib.metadata import version
from importlib.util import find_spec
from pkgutil import resolve_name

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from quorumlog.aio.sql.private_names import NEEDED, attributes_of
from tests.tidy.libraries import classes, imports, is_ours, library_bases, methods
from tests.tidy.sources import PROJECT, ROOT, SOURCES, Source, nodes

CAPPED = {
    "amqp": {"amqp:Message": "_serialize_properties"},
    "celery": {
        "celery:Celery": "_pool _tasks",
        "celery:Signature": "_app",
        "celery:Task": "_get_app __bound__",
        "celery.app.amqp:AMQP": "_create_task_sender _producer_pool",
        "celery.backends.base:KeyValueStoreBackend": (
            "_ensure_not_eager _ensure_retryable _get_result_meta _get_task_meta_for _store_result"
        ),
        "celery.result:AsyncResult": "_cache _maybe_set_cache",
        "celery.utils.collections:ConfigurationView": "_keys _to_keys",
        "celery.worker.request:Request": "_already_cancelled _already_revoked _context _payload",
    },
    "confluent-kafka": {"confluent_kafka.schema_registry:SchemaRegistryClient": "_rest_client"},
    "django": {"django.db.transaction:Atomic": "_from_testcase", "django.tasks:TaskResult": "_return_value"},
    "opentelemetry-exporter-prometheus": {"opentelemetry.exporter.prometheus:PrometheusMetricReader": "_collector"},
    "opentelemetry-sdk": {
        "opentelemetry.sdk": "_logs",
        "opentelemetry.sdk.metrics.export:MetricReader": "_receive_metrics",
    },
    "pysyncobj": {
        "pysyncobj:SyncObj": (
            "_applyCommand _getLeader _getTerm _SyncObj__deleteEntriesFrom _SyncObj__doApplyCommand "
            "_SyncObj__generateRaftTimeout _SyncObj__onMessageReceived _SyncObj__raftLog _SyncObj__raftMatchIndex "
            "_SyncObj__serializer"
        ),
        "pysyncobj.syncobj": "logger monotonicTime",
        "pysyncobj.transport:Transport": (
            "_onMessageReceived _onNodeConnected _onNodeDisconnected _onReadonlyNodeConnected "
            "_onReadonlyNodeDisconnected"
        ),
    },
}
"""By distribution: each class or module, and its names."""

STANDARD_LIBRARY = {
    "argparse": "_ActionsContainer _AppendAction _SubParsersAction",
    "argparse:ArgumentParser": "_actions _get_value _get_values",
    "asyncio": "_enter_task _get_running_loop _leave_task _set_running_loop",
    "asyncio:Handle": "_run",
    "asyncio:StreamReader": "_waiter",
    "logging": "_handlerList _lock _STYLES",
    "logging:Formatter": "_fmt",
    "logging.handlers:WatchedFileHandler": "_open _statstream",
    "ssl:SSLObject": "_sslobj",
    "_socket": "inet_ntop",
    "_ssl:Certificate": "get_info public_bytes",
    "_thread:RLock": "_is_owned",
}
"""`make test-newest` looks for these in the next Python."""

UNCAPPED = [
    *((path, " ".join(names)) for needs in NEEDED.values() for path, names in needs.items()),
    ("sqlalchemy.orm:Session", "_Session__binds"),
    ("psycopg:Connection", "_pool"),
    # Only as names of loggers.
    ("grpc", "_common"),
    ("grpc._cython", "cygrpc"),
    ("grpc.aio", "_call"),
]
"""Users bring their database libraries, so the client looks for those of NEEDED when it is given a connection."""

ONLY_IN = {"_ensure_retryable": "celery>=5.7", "_logs": "opentelemetry-sdk<1.46", "_Session__binds": "sqlalchemy<2.1"}
"""The source needs these names only in some releases."""

DOCUMENTED = {
    *("_asdict", "_field_defaults", "_fields", "_make", "_replace"),  # of named tuples
    *("_current_frames", "_exit", "_getframe", "_thread"),
    "_meta",  # of Django's models
}
"""Public in spite of their underscore."""

ADAPTERS = (
    "client/aio/sql/deadlines.py",
    "client/aio/sql/drivers/",
    "client/aio/sql/sessions.py",
    "client/schemas/remote.py",
    "client/schemas/serializers.py",
    "integrations/celery/",
    "node/coordination/",
    "tools/archiver/iceberg/",
    "tools/mirror/kafka_",
)
"""These handle other libraries' objects, so a private name counts as ours only if the same module defines it."""

OWNERS = [*STANDARD_LIBRARY.items(), *UNCAPPED, *(entry for owners in CAPPED.values() for entry in owners.items())]
LISTED = [(path, name) for path, names in OWNERS for name in names.split()]
PRIVATE = re.compile(r"(?!__\w+__$)_+[A-Za-z]\w*")


def has_name(owner, name):
    if not isinstance(owner, type):
        return hasattr(owner, name) or (
            hasattr(owner, "__path__") and find_spec(f"{owner.__name__}.{name}") is not None
        )
    if name in attributes_of(owner):
        return True
    # It may be mangled, only declared, or set through `__dict__.update`.
    written = name.removeprefix(f"_{owner.__name__}")
    texts = (inspect.getsource(base) for base in owner.__mro__ if "__firstlineno__" in vars(base))
    return any(re.search(rf"\bself\.{written}(:| =)|\b{written}=", text) for text in texts)


@pytest.mark.parametrize(("path", "name"), LISTED)
def test_the_library_has_the_name(path, name):
    if find_spec(re.split(r"[.:]", path)[0]) is None:
        pytest.skip("not installed, as in `make test-oldest` and `make test-newest`")
    if name in ONLY_IN and version((needed := Requirement(ONLY_IN[name])).name) not in needed.specifier:
        pytest.skip(f"only in {needed}")
    assert has_name(resolve_name(path), name)


@pytest.mark.parametrize("library", CAPPED)
def test_the_library_is_capped_at_its_tested_minor_release(library):
    tested = Version(re.search(rf"^{library}==(\S+)", (ROOT / "requirements/dev.lock").read_text(), re.MULTILINE)[1])
    extras = PROJECT["project"]["optional-dependencies"].values()
    limits = [
        str(limit)
        for lines in extras
        for need in map(Requirement, lines)
        if need.name == library
        for limit in need.specifier
    ]
    assert f"<{tested.major}.{tested.minor + 1}" in limits


@cache
def defined_in(source):
    """The names that a module gives to its own functions, classes, variables and attributes."""
    names = set()
    for node in nodes(source):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) | ast.Name(name, ast.Store()):
                names.add(name)
            case ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                names.add(name)
    return names


@cache
def defined_anywhere():
    return set().union(*map(defined_in, SOURCES))


def foreign_names(source):
    """Yield the line and name of each use of what is not ours. An object's type is unknown, so names must tell."""
    ours = defined_in(source) if source.name.startswith(ADAPTERS) else defined_anywhere()
    if source.name.startswith("client/aio/sql/drivers/"):
        ours = ours | {"_connection"}  # of their base class
    libraries = {name for name, path in imports(source).items() if not is_ours(path)}
    for node in nodes(source):
        match node:
            case ast.Attribute(ast.Name(owner), name) if owner in libraries:
                yield node.lineno, name
            case (
                ast.Attribute(attr=name)
                | ast.keyword(arg=str(name))
                | ast.Call(ast.Name("getattr" | "hasattr" | "setattr" | "delattr"), [_, ast.Constant(str(name)), *_])
                | ast.Call(ast.Attribute(attr="__setattr__"), [_, ast.Constant(str(name)), *_])
                | ast.Subscript(ast.Call(ast.Name("vars")) | ast.Attribute(attr="__dict__"), ast.Constant(str(name)))
            ) if name not in ours:
                yield node.lineno, name
            case ast.Import() | ast.ImportFrom():
                for alias in node.names:
                    path = f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
                    if not is_ours(path):
                        yield from ((node.lineno, part) for part in path.split("."))
    for definition in classes(source):
        inherited = set().union(*map(attributes_of, library_bases(source, definition)))
        if any(map(PRIVATE.fullmatch, inherited)):
            used = {method.name for method in methods(definition)}
            used |= {node.attr for node in ast.walk(definition) if isinstance(node, ast.Attribute)}
            yield from ((definition.lineno, name) for name in used & inherited)


def unlisted_names(source):
    known = DOCUMENTED | {name for _, name in LISTED} | {path for path, _ in LISTED}
    found = sorted(set(foreign_names(source)))
    return [f"{source.name}:{line}: {name}" for line, name in found if PRIVATE.fullmatch(name) and name not in known]


@pytest.mark.slow
def test_every_private_name_of_a_library_is_listed():
    assert not "\n".join(problem for source in SOURCES for problem in unlisted_names(source)), "prefer a public name"


def test_every_listed_name_is_used():
    assert [name for _, name in LISTED if not any(name in source.text for source in SOURCES)] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [
        "app._finalize_mutex = None",
        "app._cluster",  # ours elsewhere
        "getattr(app, '_finalize_mutex', None)",
        "from celery._internals import current_app",
        "from celery.result import AsyncResult\nclass Example(AsyncResult):\n def _set_cache(self): ...",
    ],
)
def test_an_unlisted_name_is_found(code):
    assert unlisted_names(Source("integrations/celery/example.py", code))
