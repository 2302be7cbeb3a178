"""Nodes that are wiped, added, drained and removed, as processes with real folders, while producers go on."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

import quorumlog
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import AdminStub
from tests.harness.cluster import Cluster, MakeCluster
from tests.harness.node import NodeProcess
from tests.harness.ports import free_ports
from tests.harness.programs import InProcessProgram, Program
from tests.harness.stream import Stream, check_everywhere
from tests.harness.waiting import until
from tests.node.broker.controller.membership import MOVE_SECONDS, until_member, until_settled

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TOPIC = "orders"
PARTITIONS = 3
SOME = 30
"""Acks per partition between two events."""


def ask[T](cluster: Cluster, call: Callable[[AdminStub], T]) -> T:
    """Ask the leader of the metadata group until it has answered."""

    def look() -> list[T] | None:
        try:
            return [call(cluster.leader_process("__cluster").admin)]
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.ABORTED):
                return None
            raise

    return until(look, "the leader of the metadata group answers")[0]


def placed(cluster: Cluster, topic: str = TOPIC) -> list[list[int]]:
    answer = ask(cluster, lambda admin: admin.DescribeTopic(pb.DescribeTopicRequest(name=topic), timeout=5.0))
    return [sorted(partition.replicas) for partition in answer.topic.partitions]


def spare(cluster: Cluster, folder: Path, node_id: int) -> NodeProcess:
    """One more node, which waits."""
    node = NodeProcess(node_id, folder / f"node-{node_id}")
    cluster.processes.append(node)
    node.start()
    node.until_waiting()
    return node


def wipe(node: NodeProcess) -> None:
    shutil.rmtree(node.data)


@pytest.mark.sweep(quick=0)
def test_a_wiped_node_comes_back_whole_by_itself_as_often_as_it_is_wiped(own_cluster: Cluster) -> None:
    own_cluster.create_topic(TOPIC, PARTITIONS)
    until_settled(own_cluster)
    victim = own_cluster.node(3)
    incarnations = set()
    with Stream(own_cluster, TOPIC, PARTITIONS) as stream:
        for _ in range(2):
            before = victim.status()
            assert before is not None
            incarnations.add(before.incarnation)
            stream.until_more(SOME)
            victim.kill()
            wipe(victim)
            stream.until_more(SOME)
            victim.start()
            until_member(victim)
            until_settled(own_cluster)
            stream.until_more(SOME)
            voters = until(
                lambda: votes(own_cluster, 3), "node 3 votes in the metadata group again", seconds=MOVE_SECONDS
            )
            assert voters == [1, 2, 3]
    after = victim.status()
    assert after is not None
    assert len(incarnations | {after.incarnation}) == 3
    assert placed(own_cluster) == [[1, 2, 3]] * PARTITIONS
    check_everywhere(own_cluster, TOPIC, PARTITIONS, stream.acks)


def votes(cluster: Cluster, node_id: int) -> list[int] | None:
    replica = cluster.leader_process("__cluster").replica("__cluster", 0)
    return (
        sorted(replica.voters) if replica is not None and node_id in replica.voters and not replica.outgoing else None
    )


@pytest.mark.sweep(quick=0)
def test_the_former_folder_of_a_node_that_was_admitted_anew_is_turned_away(own_cluster: Cluster) -> None:
    victim = own_cluster.node(2)
    victim.kill()
    aside = victim.data.with_name("former")
    victim.data.rename(aside)
    victim.start()
    until_member(victim)
    victim.kill()
    wipe(victim)
    aside.rename(victim.data)
    victim.start()

    def told() -> str | None:
        status = victim.status()
        found = [one.message for one in status.findings if "knows node 2" in one.message] if status else []
        return found[0] if found else None

    message = until(told, "it says that it is no member any more")
    assert "ignores the old incarnation" in message


@pytest.mark.sweep(quick=0)
@pytest.mark.timeout(300)
def test_a_node_comes_back_whole_from_a_copy_that_was_made_before_it_was_admitted(own_cluster: Cluster) -> None:
    own_cluster.create_topic(TOPIC, PARTITIONS)
    until_settled(own_cluster)
    victim = own_cluster.node(3)
    victim.kill()
    wipe(victim)
    unseen = NodeProcess(3, victim.data.with_name("unseen"))
    unseen.start()
    try:
        unseen.until_waiting()
    finally:
        unseen.clean_up()

    def heal() -> None:
        victim.start()
        until_member(victim)
        until_settled(own_cluster)
        until(lambda: votes(own_cluster, 3), "node 3 votes in the metadata group again", seconds=MOVE_SECONDS)

    with Stream(own_cluster, TOPIC, PARTITIONS) as stream:
        shutil.copytree(unseen.data, victim.data)
        heal()
        stream.until_more(SOME)
        victim.kill()
        wipe(victim)
        shutil.copytree(unseen.data, victim.data)
        victim.start()
        victim.wait()
        assert "an older copy of its data folder" in victim.output()
        heal()
    check_everywhere(own_cluster, TOPIC, PARTITIONS, stream.acks)


@pytest.mark.sweep(quick=0)
@pytest.mark.timeout(300)
def test_a_node_is_added_takes_its_share_and_another_one_goes(own_cluster: Cluster, tmp_path: Path) -> None:
    own_cluster.create_topic(TOPIC, PARTITIONS)
    until_settled(own_cluster)
    with Stream(own_cluster, TOPIC, PARTITIONS) as stream:
        stream.until_more(SOME)
        fourth = spare(own_cluster, tmp_path, 4)
        added = ask(
            own_cluster, lambda admin: admin.AddNode(pb.AddNodeRequest(address=fourth.peer_address), timeout=10.0)
        )
        assert added.node.node_id == 4
        # At once: the new node has not been heard of as a member yet, and what moves waits for it.
        drained = ask(own_cluster, lambda admin: admin.DrainNode(pb.DrainNodeRequest(node_id=1), timeout=10.0))
        assert len(drained.changes) == PARTITIONS + 16
        until_settled(own_cluster)
        assert placed(own_cluster) == [[2, 3, 4]] * PARTITIONS
        until(lambda: votes(own_cluster, 4), "node 4 votes in the metadata group", seconds=MOVE_SECONDS)
        until(lambda: removed(own_cluster, 1), "node 1 is not in use any more", seconds=MOVE_SECONDS)
        stream.until_more(SOME)
    former = own_cluster.node(1)
    until(lambda: (former.status() or pb.StatusResponse()).state == "removed", "node 1 says that it was removed")
    everybody = InProcessProgram(own_cluster.bootstrap)  # which begins with node 1
    assert [node["node_id"] for node in everybody.json("cluster", "status")["nodes"]] == [2, 3, 4]
    refused = InProcessProgram(former.client_address).run("cluster", "status", code=1).stderr
    assert "node 1 is not a member any more" in refused
    assert "connect to another node of the cluster" in refused
    former.stop()
    own_cluster.processes.remove(former)
    check_everywhere(own_cluster, TOPIC, PARTITIONS, stream.acks)
    status = own_cluster.processes[0].status()
    assert status is not None
    assert sorted(node.node_id for node in status.nodes) == [2, 3, 4]


@pytest.mark.sweep(quick=0)
def test_a_cluster_whose_nodes_all_have_new_addresses_comes_together_when_told_where_they_are(
    own_cluster: Cluster,
) -> None:
    own_cluster.create_topic(TOPIC)
    for node in own_cluster.processes:
        node.stop()
    for node in own_cluster.processes:
        client, peer = free_ports(2)
        node.client_address, node.peer_address = f"127.0.0.1:{client}", f"127.0.0.1:{peer}"
        node.configure()
        node.start()
        node.until_waiting()
    program = Program(own_cluster.node(1).client_address)
    for node in own_cluster.processes[1:]:
        assert "is a member" in program.lines("cluster", "add", node.peer_address)[0]
    own_cluster.until_ready()


def removed(cluster: Cluster, node_id: int) -> bool:
    try:
        ask(cluster, lambda admin: admin.RemoveNode(pb.RemoveNodeRequest(node_id=node_id), timeout=5.0))
    except grpc.RpcError as error:
        if "cannot be removed" in str(error.details()):
            return False
        raise
    return True


def test_everything_is_evened_out_over_an_added_node(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(nodes=1).up()
    cluster.create_topic(TOPIC, 4, replicas=1)
    until_settled(cluster)
    second = spare(cluster, tmp_path, 2)
    ask(cluster, lambda admin: admin.AddNode(pb.AddNodeRequest(address=second.peer_address), timeout=10.0))
    until_member(second)
    until_settled(cluster)
    preview = ask(cluster, lambda admin: admin.Reassign(pb.ReassignRequest(validate_only=True), timeout=5.0))
    carried_out = ask(cluster, lambda admin: admin.Reassign(pb.ReassignRequest(), timeout=5.0))
    assert carried_out.changes == preview.changes
    until_settled(cluster)
    replicas = placed(cluster)
    assert sorted(replicas) == [[1], [1], [2], [2]]


@pytest.mark.sweep(quick=0)
def test_a_node_that_is_no_node_or_another_clusters_is_not_added(
    own_cluster: Cluster, make_cluster: MakeCluster
) -> None:
    other = make_cluster(nodes=1).up()
    for address, said in (
        (other.processes[0].peer_address, "belongs to cluster"),
        (f"127.0.0.1:{free_ports(1)[0]}", "nothing listens"),
    ):
        with pytest.raises(grpc.RpcError, match=said):
            ask(
                own_cluster,
                lambda admin, address=address: admin.AddNode(pb.AddNodeRequest(address=address), timeout=20.0),
            )  # type: ignore[misc]


@pytest.mark.sweep(quick=0)
def test_two_replicas_are_warned_of_with_a_command_that_adds_the_third(make_cluster: MakeCluster) -> None:
    def findings() -> dict[str, dict[str, str]]:
        return {one["code"]: one for one in program.json("doctor")["findings"]}

    def run_fix(text: str) -> None:
        program.run(*text[text.index("quorumlog ") :].split()[1:])

    def replica_counts(topic: str) -> set[int]:
        return {len(one["replicas"]) for one in program.json("topic", "describe", topic)["partitions"]}

    cluster = make_cluster(nodes=3).up()
    program = Program(cluster.bootstrap)
    warning = program.run("topic", "create", "invoices", "-p", 3, "-r", 2).stderr
    program.run("topic", "create", "mails", "-r", 2)
    program.run("topic", "create", "single", "-r", 1, "-c", "min.insync.replicas=1")
    assert "--third-replica" not in program.run("topic", "create", TOPIC, "-c", "min.insync.replicas=1").stderr
    until(lambda: "--third-replica mails" in cluster.leader_process("__cluster").output(), "the log names it")
    assert "invoices, mails" in findings()["TWO_REPLICAS"]["message"]
    program.run("cluster", "reassign", "--third-replica", "unknown", code=1)

    run_fix(warning)
    assert [replica_counts(name) for name in ("invoices", "mails")] == [{3}, {2}]
    program.run("cluster", "reassign", "--third-replica")
    assert [replica_counts(name) for name in ("mails", "single")] == [{3}, {1}]
    run_fix(findings()["MIN_INSYNC_MISLEADS"]["fix"])
    until(lambda: not findings().keys() & {"TWO_REPLICAS", "MIN_INSYNC_MISLEADS"}, "the warnings end")


@pytest.mark.timeout(300)
def test_the_command_line_adds_moves_drains_and_removes(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(nodes=2).up()
    cluster.create_topic(TOPIC, 2, replicas=1)
    until_settled(cluster)
    program = InProcessProgram(cluster.bootstrap)
    third = spare(cluster, tmp_path, 3)

    added = ("cluster", "add", third.peer_address)
    assert "would be a member" in program.lines(*added, "--dry-run")[0]
    assert [node["node_id"] for node in program.json("cluster", "status")["nodes"]] == [1, 2]
    assert program.json(*added)["node_id"] == 3
    assert program.json(*added)["node_id"] == 3, "once more is the same"
    assert third.status().state == "member"  # type: ignore[union-attr] # it was waited for
    until_settled(cluster)

    moved = ("cluster", "reassign", TOPIC, 0, "--to", "3")
    [before], _ = placed(cluster)
    header, row, _total = program.lines(*moved, "--dry-run")
    assert header.split() == ["TOPIC", "PARTITION", "FROM", "TO", "TO", "COPY"]
    assert row.split()[:4] == [TOPIC, "0", str(before), "3"]
    assert placed(cluster)[0] == [before]
    assert program.lines(*moved)[-1] == "1 partition moved"
    assert placed(cluster)[0] == [3]
    assert program.lines(*moved) == ["nothing to move"]

    plan = program.json("cluster", "reassign", "--balance", "--dry-run")
    assert (plan["dry_run"], plan["done"]) == (True, False)
    plan["changes"].append({"topic": TOPIC, "partition": 1, "after": [3]})
    file = tmp_path / "plan.json"
    file.write_text(json.dumps(plan))
    assert program.lines("cluster", "reassign", "--file", file, "--no-wait")[-1].startswith(
        "the reassignment has started"
    )
    until_settled(cluster)
    assert placed(cluster) == [[3], [3]]

    assert "drain it first" in program.run("cluster", "remove", 3, code=1).stderr
    planned = program.json("cluster", "drain", 3, "--dry-run")
    assert {TOPIC} < {change["topic"] for change in planned["changes"]}
    assert not any("draining" in line for line in program.lines("cluster", "status"))
    assert placed(cluster) == [[3], [3]]
    drained = program.json("cluster", "drain", 3)
    assert (drained["draining"], drained["done"]) == (True, True)
    assert {TOPIC} < {change["topic"] for change in drained["changes"]}
    table = program.lines("cluster", "status")
    assert any("member, draining" in line for line in table)
    assert program.lines("cluster", "remove", 3, "--dry-run") == ["node 3 can be removed; nothing was done"]
    program.run("cluster", "remove", 3)
    assert [node["node_id"] for node in program.json("cluster", "status")["nodes"]] == [1, 2]
    assert "not a member" in program.run("cluster", "drain", 3, code=1).stderr


@pytest.mark.sweep(quick=0)
def test_a_drain_that_has_no_room_says_what_to_do_and_one_that_is_ended_lets_replicas_come(
    own_cluster: Cluster,
) -> None:
    own_cluster.create_topic(TOPIC, 1)
    until_settled(own_cluster)
    program = Program(own_cluster.bootstrap)
    refused = program.run("cluster", "drain", 2, code=1).stderr
    assert "partition 0 of topic 'orders'" in refused
    assert f"quorumlog cluster reassign {TOPIC} 0 --to 1,3" in refused or "--to 3,1" in refused
    program.run("cluster", "reassign", TOPIC, 0, "--to", "1,3")
    program.run("cluster", "drain", 2)
    assert program.lines("cluster", "drain", 2, "--end") == ["node 2 is eligible for replicas again"]
    program.run("cluster", "reassign", TOPIC, 0, "--to", "1,2,3")
    assert placed(own_cluster) == [[1, 2, 3]]
    program.run("cluster", "transfer", TOPIC, 0, "--to", 2, "--dry-run")
    assert "has no replica" in program.run("cluster", "transfer", TOPIC, 0, "--to", 9, "--dry-run", code=1).stderr


@pytest.mark.sweep(quick=0)
def test_a_node_that_a_recovery_has_forgotten_says_how_to_keep_its_records(
    own_cluster: Cluster, tmp_path: Path
) -> None:
    own_cluster.create_topic(TOPIC)
    until_settled(own_cluster)
    behind, program = own_cluster.node(3), Program(own_cluster.node(1).client_address)
    behind.stop()
    forgotten = spare(own_cluster, tmp_path, 4)
    program.run("cluster", "add", forgotten.peer_address)
    program.run("cluster", "reassign", TOPIC, "0", "--to", "4")
    with quorumlog.connect(forgotten.client_address) as client, client.producer() as producer:
        producer.send(TOPIC, b"only here").result()
    for node_id in (1, 2, 4):
        own_cluster.node(node_id).stop()

    def recover_from(node: NodeProcess) -> None:
        node.start()
        until_member(node)
        Program(node.client_address).run("cluster", "recover", "__cluster", "0", "--accept-loss")

    recover_from(behind)
    forgotten.start()
    until(lambda: (forgotten.status() or pb.StatusResponse()).state == "removed", "node 4 is turned away")
    program = Program(forgotten.client_address)
    assert "recover __cluster from it" in program.run("cluster", "status", code=1).stderr

    behind.stop()
    forgotten.stop()
    recover_from(forgotten)
    behind.start()
    until(lambda: len((behind.status() or pb.StatusResponse()).nodes) == 4, "node 3 knows node 4")
    program.run("cluster", "reassign", TOPIC, "0", "--to", "3")
    assert program.lines("consume", TOPIC, "-o", "start", "-n", "1") == ["only here"]


@pytest.mark.sweep(quick=0)
def test_all_that_has_lost_its_majority_is_recovered_by_one_command(own_cluster: Cluster) -> None:
    own_cluster.create_topic(TOPIC, PARTITIONS)
    own_cluster.create_topic("Single", 2, replicas=1)  # by name it comes before __cluster
    until_settled(own_cluster)
    survivor = own_cluster.node(1)
    program, recover = Program(survivor.client_address), ("cluster", "recover", "--all")
    program.run("cluster", "reassign", "Single", 0, "--to", 1)
    program.run("cluster", "reassign", "Single", 1, "--to", 2)
    assert program.lines(*recover, "--accept-loss")[0].startswith("nothing to recover")
    with quorumlog.connect(own_cluster.bootstrap) as client, client.producer() as producer:
        producer.send(TOPIC, b"before", partition=0)
    until(lambda: (survivor.replica(TOPIC, 0) or pb.ReplicaStatus()).high_watermark == 1, "node 1 has it")
    for node_id in (2, 3):
        own_cluster.node(node_id).kill()

    def led() -> list[str]:
        status = survivor.status()
        assert status is not None
        return [one.topic for one in status.replicas if one.leader_node_id]

    until(lambda: led() == ["Single"], "nothing else is led")
    told = program.run(*recover, code=1)
    assert "records from offset 1 on" in told.stdout
    assert "nothing was done" in told.stdout
    assert "no node that answers has a replica of Single[1]" in told.stderr
    assert led() == ["Single"]

    done = json.loads(program.run(*recover, "--accept-loss", "--output", "json", code=1).stdout)
    assert [one["topic"] for one in done["partitions"]] == ["__cluster", *["__groups"] * 16, *[TOPIC] * PARTITIONS]
    assert [(one["topic"], one["partition"]) for one in done["failed"]] == [("Single", 1)]
    code = program.json("topic", "delete", "Single", "--dry-run")["confirm"]  # its lost partition cannot be counted
    program.run("topic", "delete", "Single", "--confirm", code)
    assert program.json(*recover, "--accept-loss") == {"partitions": [], "failed": []}
    program.run("produce", TOPIC, stdin="after\n")
    assert sorted(program.lines("consume", TOPIC, "-g", "billing", "-n", 2)) == ["after", "before"]


@pytest.mark.sweep(quick=0)
def test_the_only_replica_is_taken_out_of_the_quarantine_of_a_node_that_lost_its_identity(
    own_cluster: Cluster,
) -> None:
    own_cluster.create_topic(TOPIC, replicas=1)
    until_settled(own_cluster)
    values = [b"%d " % number + b"x" * 10_000 for number in range(1000)]  # more than one slice
    with quorumlog.connect(own_cluster.bootstrap) as client, client.producer() as producer:
        producer.send_many(TOPIC, values=values)
    node = own_cluster.leader_process(TOPIC)
    node.kill()
    (node.data / "identity").unlink()
    node.start()
    until_member(node)

    program, recover = InProcessProgram(own_cluster.bootstrap), ("cluster", "recover", TOPIC, 0)
    assert "--quarantine checks a node's quarantined data" in program.run(*recover, code=2).stderr
    assert "name the node: --from NODE_ID" in program.run(*recover, "--quarantine", code=2).stderr
    assert "node 9 is not a member" in program.run(*recover, "--from", 9, "--quarantine", code=2).stderr
    told = program.lines(*recover, "--from", node.node_id, "--quarantine")
    assert told[0].startswith(f"{TOPIC}[0] would be recovered from quarantine/0001-wiped of node {node.node_id}")
    named = ("--from", node.node_id, "--quarantine", "quarantine/0001-wiped")
    assert program.json(*recover, *named, "--accept-loss")["recovered"]
    until_settled(own_cluster)
    assert not (node.data / "retrieving").exists()

    node.kill()
    node.start()
    assert [record.value for record in own_cluster.leader_process(TOPIC).read(TOPIC, 0, len(values))] == values
