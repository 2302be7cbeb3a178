"""Transactions: a two-phase commit between a coordinator on `__transactions` and its participants.

A participant is a partition or a consumer group. The coordinator stores its name, then begins the transaction there,
and only then lets the producer write. At the end it stores its decision, and sends it to every participant.
"""
