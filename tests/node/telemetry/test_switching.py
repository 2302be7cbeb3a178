"""What switches telemetry on, and what it is while it is off."""

import logging
import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from quorumlog.node.telemetry.names import OTHERS, Names
from quorumlog.proto.telemetry import is_exportable, is_exported

pytestmark = pytest.mark.processes

ENDPOINT = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://collector:4317"}


@pytest.mark.parametrize(
    ("environment", "exported"),
    [
        ({}, False),
        ({"OTEL_SERVICE_NAME": "orders"}, False),
        (ENDPOINT, True),
        ({"OTEL_EXPORTER_OTLP_METRICS_ENDPOINT": "http://collector:4317"}, True),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://collector:4317"}, False),
        ({"OTEL_METRICS_EXPORTER": "console, otlp"}, True),
        ({**ENDPOINT, "OTEL_METRICS_EXPORTER": "none"}, False),
        ({**ENDPOINT, "OTEL_SDK_DISABLED": "TRUE"}, False),
    ],
)
def test_the_standard_variables_decide(environment: dict[str, str], exported: bool) -> None:
    assert is_exported("METRICS", environment) is exported


def test_a_protocol_that_is_not_spoken_is_named_with_the_fix(caplog: pytest.LogCaptureFixture) -> None:
    environment, log = {"OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf"}, logging.getLogger("test")
    assert is_exportable("LOGS", {**environment, "OTEL_EXPORTER_OTLP_LOGS_PROTOCOL": "grpc"}, log)
    assert not is_exportable("LOGS", environment, log)
    assert "not http/protobuf; set OTEL_EXPORTER_OTLP_PROTOCOL=grpc" in caplog.text


def test_names_beyond_the_limit_share_one_series() -> None:
    names = Names(200)
    assert len({names.labels(f"topic-{number}") for number in range(1000)}) == 201
    assert names.labels("topic-0") == ("topic-0",)
    assert names.labels("one more") == (OTHERS,)


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_off_neither_node_nor_client_imports_opentelemetry(tmp_path: Path) -> None:
    program = """
        import asyncio, pathlib, sys
        from quorumlog import aio
        from quorumlog.node.config.settings import NodeConfig
        from quorumlog.node.server import NodeServer

        async def main():
            node = NodeServer(NodeConfig(1, pathlib.Path("data"), "127.0.0.1:0", "127.0.0.1:0"))
            await node.start()
            client = aio.Client(node.identify().client_address, "test")
            client.producer(), client.consumer("orders")
            await client.close()
            await node.stop()

        asyncio.run(main())
        print([name for name in sys.modules if name.startswith(("opentelemetry", "prometheus"))])
    """
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
    said = subprocess.check_output([sys.executable, "-c", dedent(program)], cwd=tmp_path, env=environment, text=True)
    assert said == "[]\n"
