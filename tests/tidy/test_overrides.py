"""What mypy cannot tell of overrides: those of libraries without annotations, and hooks that override nothing."""

import ast
import sys
from difflib import get_close_matches
from functools import cache
from pkgutil import resolve_name

import pytest

from tests.tidy.libraries import MODULES, bases, classes, is_marked, library_bases, methods
from tests.tidy.sources import SOURCES, Source, nodes

MIXINS = {
    "quorumlog.celery.crashes._CountsCrashes": "celery.worker.request.Request",
    "quorumlog.celery.groups._ReadsTogether": "celery.result.GroupResult",
    "quorumlog.celery.steps._LongHolding": "kombu.Consumer",
}
"""Classes that get their base only at run time. All their methods are overrides."""
[SERVICE] = [found for found in classes(MODULES["quorumlog.node.broker.core.service"]) if found.name == "Service"]


def wrong_marks(source):
    """Yield each method whose `@override` is missing or untrue, in classes that derive from a library's."""
    for definition in classes(source):
        foreign = library_bases(source, definition)
        if all(base.__module__.partition(".")[0] in sys.stdlib_module_names for base in foreign):
            continue  # mypy knows these
        own = [base for base in bases(source, definition) if isinstance(base, ast.ClassDef)]
        inherited = {name for base in foreign for name in dir(base)}
        inherited |= {method.name for base in own for method in methods(base)}
        for method in methods(definition):
            if method.name != "__init__" and is_marked(method) != (method.name in inherited):
                problem = "overrides nothing" if is_marked(method) else "needs @override"
                yield f"{source.name}:{method.lineno}: {definition.name}.{method.name} {problem}"


@cache
def attributes_in_use():
    return {node.attr for source in SOURCES for node in nodes(source) if isinstance(node, ast.Attribute)}


def misspelt_hooks(source):
    """Yield each public method of a service that is no hook, but resembles one or has no caller."""
    hooks = [method.name for method in methods(SERVICE)]
    for definition in classes(source):
        if SERVICE in bases(source, definition):
            for method in methods(definition):
                if method.name in hooks or method.name.startswith("_"):
                    continue
                if method.name not in attributes_in_use() or get_close_matches(method.name, hooks, cutoff=0.85):
                    yield f"{source.name}:{method.lineno}: {definition.name}.{method.name} is no hook of Service"


@pytest.mark.slow
@pytest.mark.parametrize("rule", [wrong_marks, misspelt_hooks])
def test_every_module_follows_the_rule(rule):
    assert not "\n".join(problem for source in SOURCES for problem in rule(source))


@pytest.mark.parametrize(("mixin", "base"), MIXINS.items())
def test_a_mixin_overrides_methods_of_its_base(mixin, base):
    module, _, name = mixin.rpartition(".")
    [definition] = [found for found in classes(MODULES[module]) if found.name == name]
    assert {method.name for method in methods(definition)} <= set(dir(resolve_name(base)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "base", "method"),
    [
        (wrong_marks, "celery import Task", "@override\n def on_fail"),
        (wrong_marks, "celery import Task", "def on_failure"),
        (wrong_marks, "quorumlog.celery.backend import Backend", "@override\n def _store_results"),
        (misspelt_hooks, "quorumlog.node.broker.core.service import Service", "def trim_limits"),
        (misspelt_hooks, "quorumlog.node.broker.core.service import Service", "def on_elected_leader"),
    ],
)
def test_a_violation_is_found(rule, base, method):
    assert list(rule(Source("node/example.py", f"from {base} as Base\nclass Example(Base):\n {method}(self): ...")))
