"""The services of the compose file, as compose itself reads them."""

import json
import os
import tomllib
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

from tests.deploy import image
from tests.deploy.containers import OUTSIDE, PATIENCE_SECONDS, Container, Containers, Host, Mount
from tests.deploy.queries import ALERT_QUERIES, ALERTS, PANEL_QUERIES
from tests.deploy.tools import DEPLOY, ROOT, run, tool
from tests.harness.collector import Collector, get
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

NODES = "node-1", "node-2", "node-3"


@pytest.fixture(scope="module")
def services() -> Any:
    return read_services()


def read_services(**variables: str) -> Any:
    command = "docker-compose", "--profile=*", "config", "--format=json"
    told = run(*command, cwd=DEPLOY / "compose", env=os.environ | variables)
    return json.loads(told.replace("$$", "$"))["services"]  # the output is still escaped


@pytest.fixture
def collector(containers: Containers) -> Iterator[Collector]:
    """The tests' receiver, where the collector would listen."""
    config = yaml.safe_load((DEPLOY / "compose/collector.yaml").read_text())
    containers.name(OUTSIDE, "collector")
    with closing(Collector(config["receivers"]["otlp"]["protocols"]["grpc"]["endpoint"])) as made:
        yield made


def mounts_of(service: Any, containers: Containers) -> Iterator[Mount]:
    for volume in service["volumes"]:
        # A new volume belongs to whom its folder belongs in the image, and to root where there is none.
        owner = image.USER if volume["target"] in (image.VOLUME, "/prometheus") else 0
        source = Path(volume["source"]) if volume["type"] == "bind" else containers.volume(volume["source"], owner)
        yield Mount(source, volume["target"], volume.get("read_only", False))


def ask(prometheus: Host, path: str, **parameters: str) -> Any:
    status, text = get(f"{prometheus.address}:9090", f"/api/v1/{path}?{urlencode(parameters)}")
    assert status == 200, (parameters, text)
    return json.loads(text)["data"]


def series(prometheus: Host, expression: str) -> list[dict[str, str]]:
    """The labels of those that have a number now."""
    return [one["metric"] for one in ask(prometheus, "query", query=expression)["result"] if one["value"][1] != "NaN"]


@pytest.mark.checks(
    "run: all services but collector and Grafana, without an engine", "compose/compose.yaml", "compose/permissions.yaml"
)
@pytest.mark.checks(
    "run: Prometheus finds every metric and label at real nodes",
    "prometheus/prometheus.yaml",
    "prometheus/alerts.yaml",
    "grafana/dashboard.json",
)
def test_the_services_form_a_cluster_of_which_prometheus_has_all_that_is_asked_for(
    services: Any, containers: Containers, collector: Collector
) -> None:
    hosts = {name: containers.host(name) for name in ("certificates", *NODES, "init", "cli", "prometheus")}

    def up(name: str, *more: Mount, **changes: list[str]) -> Container:
        service = services[name] | changes
        command = (service.get("entrypoint") or image.ENTRYPOINT) + (service.get("command") or image.COMMAND)
        user = int(service["user"].partition(":")[0]) if "user" in service else image.USER
        environment = image.ENVIRONMENT | service.get("environment", {})
        return containers.start(hosts[name], command, environment, [*mounts_of(service, containers), *more], user)

    up("prometheus", Mount(Path(tool("prometheus")), "/opt/prometheus"), entrypoint=["/opt/prometheus"])
    up("certificates").result()
    nodes = [up(name) for name in NODES]
    said = up("init").result()
    assert "initialized with 3 nodes" in said
    assert "permissions are on" in said

    up("certificates").result()  # as a second `docker compose up` does
    traffic = up("cli", entrypoint=["python"], command=[str(Path(__file__).with_name("traffic.py"))])
    assert "already initialized" in up("init").result()
    for node in nodes:
        node.until_said("reloaded its TLS files")

    (prometheus := hosts["prometheus"]).until(9090, "/-/ready")
    for query in PANEL_QUERIES:
        series(prometheus, query.expression)  # Prometheus must accept each, also those that show nothing here
    for expression in ("sum(quorumlog_ready) == 3", *(query.expression for query in PANEL_QUERIES if query.is_common)):
        until(partial(series, prometheus, expression), f"{expression} shows something", seconds=PATIENCE_SECONDS)
    for query in (query for query in (*ALERT_QUERIES, *PANEL_QUERIES) if query.is_common):
        assert query.selectors, f"{query.expression}: select the job"
        for selector in query.selectors:
            assert series(prometheus, selector), f"no node exports {selector}"
            exported = {label for one in series(prometheus, selector.partition("{")[0]) for label in one}
            assert query.labels <= exported, query
    assert sum(len(group["rules"]) for group in ask(prometheus, "rules")["groups"]) == len(ALERTS)
    until(lambda: collector.spans("append orders"), "spans of nodes reach the collector")

    traffic.process.kill()
    up("cli", command=["acl", "disable"]).result()  # like a cluster that an older release has made
    assert "permissions are off" in up("init").result()
    for node in nodes:
        node.stop()
    services = read_services(COMPOSE_FILE="compose.yaml:permissions.yaml", ADMIN_PASSWORD="admin-password")
    up("certificates").result()
    for name in NODES:
        up(name)
    for _ in range(2):
        assert "permissions are on" in up("init").result()
    up("cli", entrypoint=["python"], command=[str(Path(__file__).with_name("logins.py"))]).result()


@pytest.mark.checks("linted: compose's schema", "compose/compose.yaml")
def test_the_files_that_are_named_exist_and_ports_are_published_on_loopback_alone(services: Any) -> None:
    for service in services.values():
        assert all(Path(one["source"]).exists() for one in service["volumes"] if one["type"] == "bind")
        assert all(port["host_ip"] == "127.0.0.1" for port in service.get("ports", ()))
    builder, version = (
        services["certificates"],
        tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"],
    )
    assert Path(builder["build"]["context"], builder["build"]["dockerfile"]) == DEPLOY / "Containerfile"
    assert builder["image"] == f"quorumlog:{version}"


@pytest.mark.checks("linted: otelcol validate", "compose/collector.yaml")
def test_the_collector_takes_its_configuration() -> None:
    run("otelcol", "validate", "--config", DEPLOY / "compose/collector.yaml")


@pytest.mark.checks(
    "linted: parsed and held against compose.yaml, not read by Grafana",
    "grafana/provider.yaml",
    "grafana/datasource.yaml",
)
def test_grafana_is_told_where_the_dashboard_and_prometheus_are(services: Any) -> None:
    (provider,) = yaml.safe_load((DEPLOY / "grafana/provider.yaml").read_text())["providers"]
    (source,) = yaml.safe_load((DEPLOY / "grafana/datasource.yaml").read_text())["datasources"]
    targets = {Path(one["source"]).name: Path(one["target"]) for one in services["grafana"]["volumes"]}
    assert targets["dashboard.json"].parent == Path(provider["options"]["path"])
    assert source["url"] == f"http://prometheus:{services['prometheus']['ports'][0]['target']}"


@pytest.mark.checks("read by docker-compose", "compose/archive.yaml")
def test_only_the_nodes_get_an_archives_place_and_keys(tmp_path: Path) -> None:
    (keys := tmp_path / "keys.env").write_text("AWS_ACCESS_KEY_ID=reader\n")
    variables = {"ARCHIVE_PLACE": "s3://lake/prod", "ARCHIVE_KEYS": str(keys)}
    services = read_services(COMPOSE_FILE="compose.yaml:archive.yaml", **variables)
    given = {("QUORUMLOG_ARCHIVE", "s3://lake/prod"), ("AWS_ACCESS_KEY_ID", "reader")}
    assert {name for name, one in services.items() if given <= one.get("environment", {}).items()} == set(NODES)
