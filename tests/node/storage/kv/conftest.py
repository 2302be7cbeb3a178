import pytest

from quorumlog.node.storage.kv import rocks_options


@pytest.fixture
def large_files(monkeypatch):
    """One blob file for each flush, so that all topics share every file: as in a large database, or one from 0.6."""
    monkeypatch.setattr(rocks_options, "_BLOB_FILES_PER_FLUSH_MAX", 1)
