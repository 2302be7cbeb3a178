"""Counts the Python calls of a piece of work."""


def calls_of(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda self, *arguments: calls.append(arguments) or original(self, *arguments))
    return calls
