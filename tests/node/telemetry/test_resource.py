from pathlib import Path

from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.telemetry.otel_resource import node_resource


def test_the_instance_id_survives_a_restart_and_differs_between_clusters():
    def instance(namespace):
        config = NodeConfig(1, Path("/data"), "a:1", "0.0.0.0:2", peer_advertised=f"node-1.{namespace}:2")
        return node_resource(config, "1").attributes["service.instance.id"]

    assert instance("test") == instance("test") != instance("production")
