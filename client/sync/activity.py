"""Queues, connections and consumers in the blocking client."""

from quorumlog.aio.activity.admin import Activity as AsyncActivity
from quorumlog.sync.blocking import AdminApi, blocking


class Activity(AdminApi):
    """What the cluster is doing now; `client.activity`.

    Each list takes one request to each node. It leaves out what the user may not see, and the connections and
    consumers of a node that does not answer.
    """

    _attribute = "activity"

    queues = blocking(AsyncActivity.queues)
    connections = blocking(AsyncActivity.connections)
    consumers = blocking(AsyncActivity.consumers)
    close_connection = blocking(AsyncActivity.close_connection)
