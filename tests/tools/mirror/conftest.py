"""The tests of a file share one cluster, so they use fresh topic and group names."""

from tests.node.listeners.kafka.conftest import cluster

__all__ = ["cluster"]
