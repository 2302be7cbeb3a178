"""The ordered key-value store, on RocksDB and in memory."""
