"""A client that has reflection and the .proto files only, as one in another language would."""

import json
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from grpc_tools import protoc

from quorumlog.proto import client_pb2, messaging_pb2
from tests.harness.cluster import Cluster

pytestmark = pytest.mark.processes

ROOT = Path(__file__).resolve().parents[4]


def test_foreign_client_does_it_all_with_generated_code(shared: Cluster, tmp_path: Path) -> None:
    # Under another package, so that nothing generated here is in use by accident.
    (tmp_path / "foreign").mkdir()
    shutil.copy2(ROOT / "proto/client.proto", tmp_path / "foreign")
    arguments = ["protoc", f"-I{tmp_path}", f"--python_out={tmp_path}", f"--grpc_python_out={tmp_path}"]
    assert protoc.main([*arguments, str(tmp_path / "foreign/client.proto")]) == 0

    # The program does not follow a coordinator that the balancer moves.
    for replica in shared.node(1).status().replicas:
        if replica.topic == "__groups" and replica.leader_node_id != replica.wanted[0]:
            shared.elect_preferred_leader(replica.topic, replica.partition)

    program = Path(__file__).with_name("foreign_client.py")
    done = subprocess.run(
        [sys.executable, program, shared.processes[0].client_address, tmp_path],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)

    services = [one for file in (client_pb2, messaging_pb2) for one in file.DESCRIPTOR.services_by_name.values()]
    assert found["services"] == {one.full_name: [method.name for method in one.methods] for one in services}
    assert found["create_codes"][0] == "NOT_LEADER"
    offsets, codes, unsure = (
        [one for through_a_node in found["produced"] for one in through_a_node[key]]
        for key in ("offsets", "codes", "unsure")
    )
    values = found["member"]["values"]
    assert offsets == sorted(set(offsets))
    assert [values[offset] for offset in offsets] == ["one", "two", "three"] * 3, "through each of three nodes"
    unacknowledged = [value for offset, value in enumerate(values) if offset not in offsets]
    assert Counter(unacknowledged) <= Counter(unsure), "what a node said it had not appended is in the log"
    assert "NOT_LEADER" in codes
    assert found["member"]["member_id"]
    assert found["member"]["commit_id"] == 7
    assert found["member"]["committed"] == [len(values)]
    assert found["wrong_topic"] == {
        "status": "NOT_FOUND",
        "reason": "UNKNOWN_TOPIC",
        "code": "UNKNOWN_TOPIC",
        "message": "topic 'orders' does not exist",
        "hint": "create it: quorumlog topic create orders",
    }
