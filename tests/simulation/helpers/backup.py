"""Exports and imports a cluster and its partitions."""

from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.node.api.backup import BackupApi
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.compaction import rows_on
from tests.simulation.scenes import answer, founded, leader, replica_of, restart


def call(node, method, request):
    """Start a request to the node's `BackupApi`. Its response will be appended to the list returned."""
    results = []
    getattr(BackupApi(node.api), method)(CALLER, request, results.append)
    node.pump()
    return results


def ask(world, method, request):
    """Address the request to partition 0 of `t`, and return its leader's response."""
    request.group_id = replica_of(leader(world)).group_id
    return answer(world, call(leader(world), method, request))


def import_cluster(world, **step):
    """Take one step of a restore, which must succeed. `step` is a field of ImportClusterRequest."""
    world.run(1)
    node = next(node for node in world.nodes.values() if node.broker.cluster.takes_requests)
    assert not answer(world, call(node, "import_cluster", bp.ImportClusterRequest(backup_id=b"b", **step))).error.code
    world.run(1)


def restoring(seed, configs=None):
    """A cluster in which the restore of the topic `t` has begun."""
    world = founded(seed)
    import_cluster(
        world, topic=bp.ImportTopic(create=pb.CreateTopicRequest(name="t", configs=configs), topic_id=b"t" * 16)
    )
    return world


def request_for(entries, imported):
    """The request that imports these entries, after `imported` earlier ones."""
    return bp.ImportLogRequest(backup_id=b"b", imported=imported, entries=[one.SerializeToString() for one in entries])


def import_all(world, entries, rng):
    """Import the entries three at a time, and finish the restore. The leader crashes during half of the requests."""
    progress = bp.ImportLogResponse()
    while not progress.finished:
        request = request_for(entries[progress.imported :][:3], progress.imported)
        if rng.random() < 0.5:
            node = leader(world)
            request.group_id = replica_of(node).group_id
            call(node, "import_log", request)
            world.run(rng.random() * 0.005)
            restart(world, node)
        response = ask(world, "import_log", request)
        if response.error.code:
            assert response.error.retriable, response.error
            world.run(0.1)
        else:
            progress = response
    import_cluster(world, finish=bp.ImportSettings())


def content(world):
    return [(row.offset, row.key, row.value, row.timestamp_ms) for row in rows_on(world, leader(world))]
