"""What a node remembers of the fetches on one stream, so that the next one names only the changes."""

from quorumlog.core.consumer.cursor import Cursor
from quorumlog.core.consumer.fetcher import Fetch, FetchSettings
from quorumlog.proto import client_pb2 as pb


class FetchSession:
    """Tracks the partitions last sent. It serves one fetch at a time, and is invalid once a response is lost."""

    def __init__(self) -> None:
        self._sent: dict[Cursor, tuple[int, ...]] = {}

    def distance(self, fetch: Fetch) -> int:
        """Return how many partitions would have to be added or removed."""
        return len(self._sent.keys() ^ fetch.cursors())

    def request(self, fetch: Fetch, settings: FetchSettings) -> pb.SubscribeRequest:
        """Return the message. A cursor that has failed or is in doubt is named, so that the response lists it."""
        before = self._sent
        self._sent = {one: (one.generation, one.fetch_offset, fetch.slowness) for one in fetch.cursors()}
        changed = [
            one for one, state in self._sent.items() if before.pop(one, ()) != state or one.failures or one.in_doubt
        ]
        gone = [
            pb.FetchPartition(topic_id=one.topic_id, topic=one.tp.topic, partition=one.tp.partition) for one in before
        ]
        return pb.SubscribeRequest(fetch=pb.SubscribeFetch(request=fetch.request(settings, changed), remove=gone))

    def answered(self, response: pb.FetchResponse) -> None:
        """The node has removed the partitions that failed."""
        if failed := {(part.topic, part.partition) for part in response.partitions if part.HasField("error")}:
            self._sent.update({one: () for one in self._sent if (one.tp.topic, one.tp.partition) in failed})
