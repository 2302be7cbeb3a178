"""A disk error outside the broker also stops the node, and the caller learns the cause."""

import asyncio
import errno
import shutil
from unittest.mock import patch

import grpc
import pytest

from quorumlog import aio
from quorumlog.errors import QuorumlogError
from quorumlog.node.errors import NodeStopping, StorageError, StorageFailed
from quorumlog.node.peer.bootstrap_calls import descriptor_of, hand_over
from tests.node.starting import deciding, found, record_of, started

SYNC = "quorumlog.node.storage.datadir.files.sync_file"
EIO = OSError(errno.EIO, "Input/output error")


@pytest.mark.sweep(quick=2)
@pytest.mark.slow
@pytest.mark.parametrize("caller", ["operator", "peer"])
@pytest.mark.parametrize(
    ("target", "results", "saved"),
    [
        pytest.param(SYNC, [EIO], False, id="file"),
        pytest.param(SYNC, [None, EIO], True, id="folder"),
        pytest.param("quorumlog.node.server.Broker.start", [StorageFailed(EIO.strerror)], True, id="database"),
    ],
)
def test_a_node_whose_disk_fails_as_it_joins_stops_and_can_restart(tmp_path, caplog, caller, target, results, saved):
    async def main():
        node = await started(1, tmp_path)
        me = descriptor_of(node.identify())
        async with grpc.aio.insecure_channel(me.peer_address) as channel:
            with patch(target, side_effect=results):
                if caller == "peer":  # which would report a refusal as a wrong identity
                    assert await hand_over(channel, record_of(me)) is None
                else:
                    async with await aio.connect(me.client_address, lazy=True) as client:
                        with pytest.raises(QuorumlogError, match=EIO.strerror):
                            await client.cluster.init({1: me.peer_address})
            assert isinstance(node.failed.result(), StorageFailed)
            # The first record may be on disk, so no other may replace it.
            assert await hand_over(channel, record_of(me, cluster_id=b"d" * 16)) is None
        assert node.broker is None
        await node.stop()

        shutil.copytree(tmp_path / "1", tmp_path / "again" / "1")  # a failed node keeps its lock until it exits
        node = await started(1, tmp_path / "again")
        assert bool(node.identify().cluster_id) == saved
        if not saved:
            await found(node)
        await deciding(node)
        await node.stop()

    asyncio.run(main())
    assert not [record for record in caplog.records if record.exc_info]


def test_a_joining_node_does_not_create_its_unmounted_data_folder_again(tmp_path):
    async def main():
        node = await started(1, tmp_path)
        node.config.data.rename(tmp_path / "unmounted")
        with pytest.raises(NodeStopping):
            await node.found(record_of(descriptor_of(node.identify())), None)
        await node.stop()
        assert not node.config.data.exists()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("member", [False, True])
@pytest.mark.parametrize("folder", [".", "db"])
def test_a_node_stops_when_its_files_are_deleted_although_it_can_still_write_to_them(tmp_path, member, folder):
    async def main():
        node = await started(1, tmp_path)
        if member:
            await found(node)
            await deciding(node)
        (node.config.data / folder).rename(tmp_path / "gone")
        (node.config.data / folder).mkdir()
        if member:  # notices without being asked
            await asyncio.wait_for(node.failed, 30)
        assert str(node.config.data) in node.status().error.message
        assert isinstance(node.failed.result(), StorageError)
        await node.stop()

    asyncio.run(main())
