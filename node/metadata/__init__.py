"""Cluster metadata: the state machine of `__cluster`, and the decisions that its leader writes into it.

`catalogue` holds the state; `decisions` turns requests into commands, with `placement` and `configs` for replica
placement and topic configs. Everything is pure: state, randomness and time are passed in.
"""
