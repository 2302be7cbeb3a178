"""The one API under all listeners: readiness, authorization, memory accounting and metrics. No IO.

A listener owns framing, authentication, the order of responses, and the mapping of errors to its protocol, in which
OUTCOME_UNKNOWN must never become a definite failure. Requests and responses are the messages of `client.proto`.
"""
