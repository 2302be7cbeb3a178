"""Checkers that find anomalies in a history (the recorded operations of a chaos run), one file per family; `all.py`
lists them.

A checker is a pure function from the evidence of a run to anomalies. Its docstring states its rule, after the code
(such as K1) under which violations are reported. The cluster gets the benefit of every doubt (an unknown outcome, a
trimmed record, an unreadable replica), so an anomaly proves a bug.
"""
