"""A node's storage: one database for all Raft groups, and a few small files beside it.

    kv       the ordered key-value store: write now, sync later. A conformance test compares its two implementations.
    log      the log of one Raft group, with its indexes, caches and snapshots
    datadir  identity, votes and durability marker, kept outside the database to detect when it loses data
    startup  opening a data folder: verification, salvage and quarantine

All changes of one event-loop iteration go into one batch. `write` makes them readable, one `sync` in a thread makes
them durable, and only then may the messages and acknowledgements that depend on them be sent. This package sends
nothing itself.
"""
