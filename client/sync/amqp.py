"""The AMQP topology in the blocking client."""

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.amqp import AmqpTopology
from quorumlog.sync.session import Session
from quorumlog.util.durations import Timeout


class Amqp:
    """The AMQP side of the cluster; `client.amqp`."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def describe(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> AmqpTopology:
        """Return all virtual hosts, exchanges, queues and bindings."""
        return self._session.call(self._session.client.amqp.describe(timeout=timeout), timeout)

    def create_vhost(self, name: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Create a virtual host, unless it exists."""
        self._session.call(self._session.client.amqp.create_vhost(name, timeout=timeout), timeout)

    def delete_vhost(self, name: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Delete a virtual host and its exchanges, if it exists. It must have no queues."""
        self._session.call(self._session.client.amqp.delete_vhost(name, timeout=timeout), timeout)
