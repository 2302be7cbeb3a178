"""Defaults of topic configs that both nodes and tools need."""

from typing import Final

DEFAULT_RETENTION_MS: Final = 7 * 24 * 3600 * 1000
"""The `retention.ms` of a topic whose configs do not set it."""
