"""Shows token users by name in tables."""

from collections.abc import Iterable

from quorumlog.aio.managing.people import labels
from quorumlog.sync import Client
from quorumlog.util.durations import Timeout


def labels_of(client: Client, names: Iterable[str | None], timeout: Timeout) -> dict[str | None, str | None]:
    """The blocking form of `labels`."""
    return client._session.call(labels(client._session.client._cluster, list(names), timeout), None)
