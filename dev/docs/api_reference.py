"""The Python API page: the names in each client module's `__all__`, and the classes that they expose."""

import ast
import importlib
import inspect
import pkgutil
import re
import sys
import textwrap
from functools import cache
from itertools import pairwise

import quorumlog
from dev.docs.markdown import ROOT, escape, files, table

NOT_CLIENT = {"__main__", "chaos", "cli", "common", "console", "django", "node", "proto", "raft", "tools"}
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
SEE_ASYNCIO = re.compile(r"[;,.]\s+[sS]ee\s+`quorumlog\.aio[\w.]*`")
ABOUT_ASYNCIO = re.compile(r"(?!\w+:\n| ).*(await|event loop|cancelled)", re.DOTALL)
FIRST = ["Producer", "Consumer", "Worker", "Job", "Record", "connect", "Client"]
"""The names of `quorumlog` that open the page, in their order."""
FACTORIES = {quorumlog.Producer: "producer", quorumlog.Consumer: "consumer", quorumlog.Worker: "worker"}
"""The method of `Client` that makes each class. It takes the settings, so it stands just before its class."""
INTERNAL = {
    # Only the package calls these, or `logging` does.
    "quorumlog.sync.leave_all",
    "quorumlog.aio.Connecting",
    "Client.topics.is_trimmed_by_archiver",
    "Client.acls.export_state",
    "Client.acls.import_state",
    "LogHandler.emit",
    "LogHandler.format",
    "LogHandler.handle",
    "SettleFuture.call_back",
    "SettleFuture.finish",
    "SettleFuture.on_done",
    "SettleFuture.wait",
    "SettleFuture.wait_async",
    # `Client.schedules` and `Client.transactions` describe these.
    "quorumlog.aio.Schedules",
    "quorumlog.aio.Transactions",
}
"""Headings that the page leaves out."""


def page():
    yield "# Python API reference"
    yield (
        "A [client](#quorumlogconnect) makes [producers](#clientproducer), [consumers](#clientconsumer) and "
        "[workers](#clientworker), which take [jobs](#quorumlogjob). "
        "See also the [guide](../python/python-client.md) and the [exceptions](errors.md). Signatures are those of the "
        "blocking client. `quorumlog.aio` has the same methods, with `async for`, and with `await` where a signature "
        "is marked `# awaitable`. Unless a call says otherwise, its `timeout` is for the whole call."
    )
    yield from (blocks := list(describe_exports()))
    yield "## Type aliases"
    signatures = "".join(block for block in blocks if block.startswith("```"))
    yield table(["Name", "Definition", "Meaning"], aliases(set(re.findall(r"\b[A-Z][a-z]\w+", signatures))))


def aliases(names):
    """Definitions of the aliases among `names`. Where two modules define one, the later path (sync) wins."""
    found = {}
    for file in files("client/*.py", "integrations/celery/*.py", "integrations/testing/*.py"):
        for node, about in documented(ast.parse((ROOT / file).read_text())):
            match node:
                case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)) if name in names:
                    found[name] = f"`{name}`", f"`{ast.unparse(node.value)}`", about
    return sorted(found.values())


def documented(parent):
    """Each statement, with the docstring that follows it."""
    for node, following in pairwise([*parent.body, None]):
        match following:
            case ast.Expr(ast.Constant(str(about))):
                yield node, about
            case _:
                yield node, ""


def describe_exports():
    exported = exports()
    seen = dict(exported)  # the classes and methods that have a section, and the name of each one's class
    for thing, name in exported.items():
        if name in INTERNAL:
            continue
        if factory := FACTORIES.get(thing):
            yield f"## `Client.{factory}`"
            yield from describe_function(getattr(quorumlog.Client, factory), getattr(quorumlog.aio.Client, factory))
        twin = getattr(quorumlog.aio, thing.__name__, None)
        if thing is twin and hasattr(quorumlog, thing.__name__) and name.startswith("quorumlog.aio."):
            continue
        if inspect.isfunction(thing):
            yield f"## `{name}`"
            yield from describe_function(thing, twin)
        elif not issubclass(thing, BaseException):
            yield from describe_class(name, thing, twin, seen)


def exports():
    """Public classes and functions by their shortest name: `FIRST`, then the blocking client, then the others."""
    names = [f"quorumlog.{one.name}" for one in pkgutil.iter_modules(quorumlog.__path__) if one.name not in NOT_CLIENT]
    found = {}
    for module in map(importlib.import_module, ["quorumlog", *names]):
        for name in getattr(module, "__all__", ()):
            if is_ours(thing := getattr(module, name)):
                found.setdefault(thing, f"{module.__name__}.{name}")
    order = sorted(found, key=lambda thing: (".sync." not in thing.__module__, inspect.isclass(thing)))
    first = [getattr(quorumlog, name) for name in FIRST]
    return {thing: found[thing] for thing in first + order}


def is_ours(thing):
    return (inspect.isclass(thing) or inspect.isfunction(thing)) and thing.__module__.startswith("quorumlog.")


@cache
def source_of(thing):
    # Annotations are shown as written; at run time aliases are expanded and differ between Pythons.
    return ast.parse(textwrap.dedent(inspect.getsource(getattr(thing, "asyncio_method", thing)))).body[0]


def members(cls):
    """Public methods and properties, including inherited ones."""
    found = {}
    for base in filter(is_ours, reversed(cls.__mro__)):
        for node in source_of(base).body:
            if isinstance(node, FUNCTIONS) and not node.name.startswith("_"):
                found[node.name] = getattr(cls, node.name)
            elif isinstance(node, ast.Assign) and (name := ast.unparse(node.targets[0]))[0] != "_":
                found |= {name: one} if inspect.isfunction(one := vars(base).get(name)) else {}
    return found


def namespaces(cls):
    """The classes of public attributes such as `client.topics`."""
    scope = vars(sys.modules[cls.__module__])
    assigned = re.findall(r"self\.([a-z]\w*) = (\w+)\(", ast.unparse(source_of(cls)))
    return {name: scope[kind] for name, kind in assigned if inspect.isclass(scope.get(kind)) and is_ours(scope[kind])}


def fields(cls):
    for node, about in documented(source_of(cls)):
        match node:
            case ast.AnnAssign(target=ast.Name(name), annotation=kind) if name[0] != "_":
                yield f"`{name}: {ast.unparse(kind)}`", about
            case ast.Assign(targets=[ast.Name(name)]) if name[0] != "_" and name not in members(cls):
                yield f"`{name}`", about


def describe_class(name, cls, twin, seen):
    yield f"## `{name}`"
    text = docstring(cls, twin)
    if "\nArgs:" in text and inspect.isfunction(cls.__init__) and "def __init__" in inspect.getsource(cls):
        yield signature(cls.__init__, cls.__name__)
    yield from paragraphs(text)
    attributes, methods = list(fields(cls)), {}
    for member_name, member in members(cls).items():
        if getter := getattr(member, "fget", None) or getattr(member, "func", None):
            attributes.append((f"`{member_name}: {ast.unparse(source_of(getter).returns)}`", docstring(getter, None)))
        else:
            methods[member_name] = member
    if any(about for _, about in attributes):
        yield table(["Attribute", "Meaning"], attributes)
    else:
        yield "\n".join(f"- {attribute}" for attribute, _ in attributes)
    short = name.removeprefix("quorumlog.")
    for member_name, method in methods.items():
        is_factory = cls is quorumlog.Client and member_name in FACTORIES.values()
        if is_factory or f"{short}.{member_name}" in INTERNAL:
            continue
        yield f"### `{short}.{member_name}`"
        if (first_owner := seen.setdefault(method, short)) == short:
            yield from describe_function(method, getattr(twin, member_name, None))
        else:
            yield f"As `{first_owner}.{member_name}`."
    for attribute, kind in namespaces(cls).items():
        if kind not in seen:
            seen[kind] = f"{short}.{attribute}"
            yield from describe_class(f"{short}.{attribute}", kind, twin and namespaces(twin).get(attribute), seen)


def describe_function(function, twin):
    is_awaitable = twin is not function and inspect.iscoroutinefunction(twin)
    yield signature(function, function.__name__, "  # awaitable" if is_awaitable else "")
    yield from paragraphs(docstring(function, twin))


def signature(function, name, remark=""):
    node = source_of(function)
    types = {one.arg: one.annotation for one in ast.walk(node.args) if isinstance(one, ast.arg)}
    parts = []
    for one in inspect.signature(function).parameters.values():
        if one.name == "self":
            continue
        if one.kind is one.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        stars = {one.VAR_POSITIONAL: "*", one.VAR_KEYWORD: "**"}.get(one.kind, "")
        default = "" if one.default is one.empty else " = " + re.sub(r"<.*>", "...", repr(one.default))
        parts.append(f"{stars}{one.name}: {ast.unparse(types[one.name])}{default}")
    listed = ", ".join(parts)
    if len(listed) > 80:
        listed = "".join(f"\n    {part}," for part in parts) + "\n"
    returns = "" if node.name == "__init__" else f" -> {ast.unparse(node.returns).removeprefix('builtins.')}"
    return f"```text\n{'async ' * inspect.iscoroutinefunction(function)}{name}({listed}){returns}{remark}\n```"


def docstring(thing, twin):
    """A blocking wrapper has a summary; the details are documented once, on its asyncio twin."""
    own = SEE_ASYNCIO.sub("", inspect.getdoc(thing) or "").split("\n\n")
    if twin and "\nArgs:" in (inspect.getdoc(twin) or ""):
        own = [paragraph for paragraph in own if not paragraph.startswith("Args:")]  # a copy, which may be stale
    details = (inspect.getdoc(twin) or "").split("\n\n")[1:] if twin else []
    starts = {paragraph.partition("\n")[0] for paragraph in own}
    details = [paragraph for paragraph in details if paragraph.partition("\n")[0] not in starts]
    marked = [f"In asyncio: {one}" if ABOUT_ASYNCIO.match(one) else one for one in details]
    return "\n\n".join(sorted(own + marked, key=lambda one: (one.startswith("Raises:"), one.startswith("Args:"))))


def paragraphs(text):
    """Markdown for a Google-style docstring."""
    for paragraph in text.split("\n\n"):
        title, _, body = paragraph.partition(":\n")
        if title in ("Args", "Attributes", "Raises"):
            items = (item.partition(": ") for item in re.split(r"\n(?=\S)", textwrap.dedent(body)))
            rows = [(f"`{name}`", about) if about else ("", name) for name, _, about in items]
            if title == "Raises":
                yield "\n".join(f"- Raises {name}: {escape(' '.join(about.split()))}" for name, about in rows)
            else:
                rows = [row for row in rows if row != ("`timeout`", "for the whole call.")]
                yield table([title.replace("Args", "Argument"), "Meaning"], rows)
        else:
            yield paragraph if paragraph.startswith("    ") else escape(paragraph)
