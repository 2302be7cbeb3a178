"""Fetches that name only the partitions whose position has changed."""

from quorumlog.node.api.client_api import Cancel, ClientApi, Reply
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.filtering import filter_fetch
from quorumlog.node.broker.fetch.handler import PARTITIONS_MAX
from quorumlog.node.broker.fetch.watchers import PartitionKey, key_of
from quorumlog.proto import client_pb2 as pb

__all__ = ["PARTITIONS_MAX", "FetchSession", "PartitionKey", "key_of"]


class FetchSession:
    """One caller's session, for one fetch at a time. Close it after a fetch that was cancelled or failed as a whole.

    Its partitions are charged to the reservation of the context that opens it.
    """

    def __init__(self, api: ClientApi, context: RequestContext) -> None:
        self._api = api
        self._session = api.admit(context, "fetch").parts.fetching.open_session(context.reservation)
        self._checked_version = api.access.state.version
        self._cancel: Cancel | None = None

    def fetch(self, context: RequestContext, request: pb.FetchRequest, reply: Reply[pb.FetchResponse]) -> Cancel:
        """Add or move the request's partitions, and wait for records in any partition of the session.

        The response lists those of the request, and others that have records or have changed. A failed one is removed.
        """
        session = self._session
        access = self._api.access

        def answer(response: pb.FetchResponse) -> None:
            self._cancel = None
            for result in response.partitions:
                if result.HasField("error"):
                    by_id = result.topic_id, result.partition
                    session.remove(by_id if by_id in session.positions else (result.topic, result.partition))
            reply(response)

        with self._api.serving(context, "fetch") as broker:
            for wanted in request.partitions:
                session.remove(key_of(wanted))
            if self._checked_version != access.state.version:
                self._checked_version = access.state.version
                request.partitions.extend(position.wanted for position in session.positions.values())
                session.clear()
            checked = self._api.counted(filter_fetch(access, context, request, answer, in_session=True))
            self._cancel = broker.parts.fetching.fetch(request, checked, context.reservation, session)
            return self._cancel

    def remove(self, key: PartitionKey) -> None:
        """Stop reading a partition."""
        self._session.remove(key)

    def close(self) -> None:
        """Give up a waiting fetch, and release the partitions."""
        if self._cancel is not None:
            self._cancel()
            self._cancel = None
        self._session.clear()
