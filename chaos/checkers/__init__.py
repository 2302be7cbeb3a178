"""Checkers that find anomalies in a history, one file per family; `all.py` lists them.

A checker is a pure function from the evidence of a run to anomalies. Its docstring is its rule. The cluster gets the
benefit of every doubt (an unknown outcome, a trimmed record, an unreadable replica), so an anomaly proves a bug.
"""
