"""A message that says to raise a limit must name something that can be set."""

import ast
import re
from functools import cache

import pytest

from quorumlog.node.config.fields import FIELDS
from quorumlog.node.metadata.configs import CONFIGS
from tests.tidy.sources import ROOT, SOURCES, Source, nodes

ADVICE = re.compile(r"\b(?:raise|increase) (?!an exception|the cluster's feature level)([^;]+)", re.IGNORECASE)
"""Captures what a message says to raise."""
IN_SOURCE = re.compile(r"\S *\b(?:raise|increase)[ \"]", re.IGNORECASE)
"""Finds those words in a file's text, but not a `raise` statement. It saves parsing most files."""
NAME = re.compile(r"--[a-z-]+|[a-z]+(?:[._-][a-z{}]+)+|\{\}|quorumlog(?: [a-z][a-z-]+){2}|[a-z]+")
"""An option, a name of several parts, a field of an f-string, a command, or a plain word."""
POLICY_KEYS = {"consumer-timeout", "max-age", "max-length-bytes"}
"""Of `quorumlog amqp set-policy`."""
OF_OTHERS = {"result_expires", "ulimit", "iops"}
"""Set in Celery, the shell or the cloud."""
ARGUMENTS = {"timeout", "lease", "partitions"}
"""The client's arguments whose names are plain words."""


def messages(source):
    """The strings that are no docstrings, with `{}` for each field of an f-string."""
    skipped = {id(node.value) for node in nodes(source) if isinstance(node, ast.Expr)}
    for node in nodes(source):
        if isinstance(node, ast.JoinedStr):
            skipped.update(map(id, node.values))
            yield node.lineno, "".join(one.value if isinstance(one, ast.Constant) else "{}" for one in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in skipped:
            yield node.lineno, node.value


@cache
def settable():
    """The names of all that a user can set: settings, topic configs, commands, options and the client's arguments."""
    names = {*FIELDS, *CONFIGS, *POLICY_KEYS, *OF_OTHERS, *ARGUMENTS}
    commands, api = ((ROOT / "docs/reference" / page).read_text() for page in ("cli.md", "api.md"))
    names.update(re.findall(r"quorumlog(?: [a-z][a-z-]+){2}|--[a-z-]+", commands))
    names.update(re.findall(r"\b([a-z_]+)(?:=|: )", api))
    # `rack`, `data` and the like would match by chance.
    return {one for one in names if not one.isalpha()} | OF_OTHERS | ARGUMENTS


def empty_advice(source):
    """Yield each advice to raise something that names nothing settable. One that begins with a computed name passes."""
    for line, text in messages(source):
        for advice in ADVICE.findall(text):
            names = NAME.findall(advice.lower())
            is_computed = any("{}" in one for one in names[:1])
            if not (is_computed or settable().intersection(names)):
                yield f"{source.name}:{line}: raise {advice}"


def test_every_limit_that_a_message_says_to_raise_has_a_setting():
    sources = [one for one in SOURCES if one.folder != "chaos" and IN_SOURCE.search(one.text)]
    assert not "\n".join(problem for source in sources for problem in empty_advice(source))


@pytest.mark.parametrize(
    ("advice", "is_empty"),
    [
        ("raise the limit that the message names", True),
        ("use fewer, or raise mqtt_filters_max", True),
        ("raise it: quorumlog filters set", True),
        ("raise the node's memory_bytes", False),
        ("raise it: quorumlog quota set", False),
    ],
)
def test_the_check_tells_a_setting_from_words(advice, is_empty):
    assert bool(list(empty_advice(Source("node/example.py", f"hint = {advice!r}")))) == is_empty
