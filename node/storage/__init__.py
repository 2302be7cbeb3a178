"""What a node keeps: one database for all groups, and the few small files beside it.

    kv       the ordered key-value store: write now, sync later. tests/conformance compares its two implementations
    log      the log of one Raft group, with its indexes, caches and snapshots
    datadir  identity, votes and durability marker, kept outside the database so that they can verify it
    startup  opening a data folder: verification, salvage and quarantine

The order of durability: changes of all groups of one loop turn go into one batch, `write` makes them readable, one
`sync` in a thread makes them durable, and only then do messages and acknowledgements that rest on them leave. Nothing
here sends.
"""
