"""What /livez, /readyz and gRPC health say of a real node that has no OpenTelemetry."""

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse, HealthListRequest
from grpc_health.v1.health_pb2_grpc import HealthStub

from tests.harness.cluster import MakeCluster
from tests.harness.collector import get
from tests.harness.node import NodeProcess
from tests.harness.ports import free_ports
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

WITHOUT_THE_EXTRA = (
    "-c",
    "import runpy, sys; sys.modules['opentelemetry'] = None; runpy.run_module('quorumlog.node', run_name='__main__')",
)


def serving(node: NodeProcess) -> set[str]:
    statuses = HealthStub(node.channel).List(HealthListRequest(), timeout=30).statuses
    return {name for name, health in statuses.items() if health.status == HealthCheckResponse.SERVING}


def test_probes_follow_a_node_from_waiting_to_the_loss_of_its_majority(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster()
    node, address = cluster.node(1), f"127.0.0.1:{free_ports(1)[0]}"
    node.program = WITHOUT_THE_EXTRA
    node.configure(http_address=address)
    cluster.node(2).start()
    cluster.node(3).start()
    monkeypatch.setenv("OTEL_METRICS_EXPORTER", "otlp")
    node.start()
    node.until_waiting()

    assert get(address, "/livez") == (200, "ok\n")
    status, text = get(address, "/readyz")
    assert (status, "belongs to no cluster" in text) == (503, True)
    assert get(address, "/metrics") == (501, "/metrics needs: pip install '.[otel]' in a clone of quorumlog\n")
    assert "pip install '.[otel]' in a clone of quorumlog" in node.output()
    assert serving(node) == {"", "quorumlog.v1.Admin"}
    with pytest.raises(grpc.RpcError, match="NOT_FOUND"):
        HealthStub(node.channel).Check(HealthCheckRequest(service="quorumlog.v1.Nothing"))
    watch = HealthStub(node.channel).Watch(HealthCheckRequest(service="quorumlog.v1.Log"), timeout=60)
    assert next(watch).status == HealthCheckResponse.NOT_SERVING

    cluster.initialize()
    assert next(watch).status == HealthCheckResponse.SERVING
    watch.cancel()
    assert serving(node) == {
        "",
        "quorumlog.messaging.v1.MessagingService",
        *(
            f"quorumlog.v1.{name}"
            for name in ("Admin", "Log", "Groups", "Queues", "Scheduling", "Security", "Transactions")
        ),
    }
    until(lambda: get(address, "/readyz") == (200, "ok\n"), "it is ready")

    cluster.node(3).kill()
    node.kill()
    node.start()
    until(lambda: node.output().count("serves cluster") == 2, "it listens")
    until(lambda: "catching up, and waits for node 3" in get(address, "/readyz")[1], "it says whom it awaits")

    cluster.node(2).kill()
    until(lambda: "cannot reach a leader of __cluster" in get(address, "/readyz")[1], "it says what it lacks")
    assert get(address, "/livez") == (200, "ok\n")
