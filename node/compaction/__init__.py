"""Log compaction: keeps the latest record of each key.

Raft entries are never rewritten. The leader appends the surviving records again, as entries of kind SEGMENT, and then
one `Compacted` entry switches every replica's readers over to them. Retention drops the old prefix afterwards.
"""
