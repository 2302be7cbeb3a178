"""Counts the Python calls of a piece of work."""

import cProfile
from collections import Counter


def calls_in(action):
    """Of the nodes' functions, by name."""
    with cProfile.Profile(builtins=False, subcalls=False) as profile:
        action()
    calls = Counter()
    for row in profile.getstats():
        calls[row.code.co_qualname] += row.callcount * ("/node/" in row.code.co_filename)
    return calls


def calls_of(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda self, *arguments: calls.append(arguments) or original(self, *arguments))
    return calls
