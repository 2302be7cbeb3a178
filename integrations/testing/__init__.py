"""Real local clusters for tests: `LocalCluster`, and the pytest fixtures in `quorumlog.testing.plugin`."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from quorumlog.testing.local import LocalCluster

__all__ = ["LocalCluster"]


def __getattr__(name: str) -> object:
    # pytest imports this package in every run, so gRPC is loaded only on first use.
    if name == "LocalCluster":
        from quorumlog.testing.local import LocalCluster

        return LocalCluster
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
