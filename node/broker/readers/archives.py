"""Tells clients which offsets of a topic its archivers report as stored, whichever groups the clients may see."""

from collections.abc import Sequence
from functools import partial

from quorumlog.common.findings.archives import ARCHIVE_ID
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.readers.commits import CommitCalls
from quorumlog.node.groups.requests import unknown_topic
from quorumlog.node.util.tasks import Callback, Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ReadersAnswer, ReadersQuery


async def describe_archived(context: BrokerContext, commits: CommitCalls, name: str) -> pb.DescribeReadersResponse:
    """Ask all coordinators. Raises Refused unless each answers, because any may have an archiver's group."""
    topic = context.catalogue.topic(name)
    if topic is None:
        raise Refused(unknown_topic(name))
    response = pb.DescribeReadersResponse()
    if topic.internal or ARCHIVE_ID in topic.configs:  # the nodes serve its archive
        return response
    query = ReadersQuery()
    query.topics.add(topic_id=topic.topic_id, name=name, partitions=range(len(topic.partitions)))
    for answer in await Callback[Sequence[ReadersAnswer]](partial(commits.ask, query)):
        if answer.error.code:
            raise Refused(make_error(pb.NOT_YET_AVAILABLE, f"cannot ask for archives: {answer.error.message}"))
        response.archived.extend(row.archived for row in answer.readers if row.HasField("archived"))
    return response
