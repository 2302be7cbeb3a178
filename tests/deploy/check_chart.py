"""The chart: installed into a real API server, and its containers run."""

import json
import re
import shlex
import socket
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import yaml
import zmq
from cryptography import x509

from tests.deploy import image
from tests.deploy.chart import (
    CHART,
    EVERYTHING,
    NAMES,
    NOTHING,
    PASSWORDS,
    PERMISSIONS,
    PROGRAMS,
    VALUES,
    as_flag,
    rendered,
    templates,
    upgrade,
)
from tests.deploy.containers import Container, Containers, Mount
from tests.deploy.kubernetes import NAMESPACE, Pod, create, get
from tests.deploy.queries import ALERTS, DASHBOARD
from tests.deploy.source import start_source
from tests.deploy.tools import ROOT, run
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

POD_NAME = "statefulset.kubernetes.io/pod-name"
LOAD_KAFKA_KEY = """
from quorumlog.tools.mirror.properties import login_of
files = {"ssl.certificate.location": "/secrets/bridge/tls.crt", "ssl.key.location": "/secrets/bridge/tls.key"}
assert login_of({"security.protocol": "SSL", **files}).tls
"""
SEND_WITH_ROCKETMQ = """
import rocketmq, sys
from rocketmq.v5.util import Misc
Misc._Misc__LOCAL_IP = "127.0.0.1"  # or it looks for a route to the internet
login = rocketmq.Credentials("shop", "shop-password")
producer = rocketmq.Producer(rocketmq.ClientConfiguration(sys.argv[1], login, request_timeout=30))
producer.startup()
message = rocketmq.Message()
message.topic, message.body = "orders", b"book"
producer.send(message)
producer.shutdown()
"""


def follow(advice: str) -> None:
    """Run the commands in what Helm has said."""
    run("bash", "-e", "-o", "pipefail", input="\n".join(re.findall("^  .*", advice, re.MULTILINE)))


def run_pod(containers: Containers, owner: Any, *instead: str, code: int = 0) -> str:
    spec = owner["spec"]["template"]["spec"]
    return Pod(containers, containers.host(), spec, {}).start(spec["containers"][0], *instead).result(code)


class Node:
    """A pod of the StatefulSet on a machine of its own, with its sidecar started."""

    main: Container

    def __init__(self, containers: Containers, nodes: Any, index: int, zone: str = "") -> None:
        ordinal, spec = nodes["ordinals"]["start"] + index, nodes["template"]["spec"]
        name = f"quorumlog-{ordinal}"
        labels = nodes["template"]["metadata"]["labels"] | {POD_NAME: name}
        names = [  # only those that lead to it before it is ready
            f"{one['metadata']['name']}.{NAMESPACE}.svc.cluster.local"
            for one in get("services")["items"]
            if one["spec"].get("publishNotReadyAddresses") and one["spec"]["selector"].items() <= labels.items()
        ]
        create("Node", machine := f"machine-{ordinal}", {"topology.kubernetes.io/zone": zone} if zone else {})
        fields = {
            "metadata.name": name,
            "metadata.labels['apps.kubernetes.io/pod-index']": str(ordinal),
            "spec.nodeName": machine,
        }
        (self._sidecar,), (self._main,) = spec["initContainers"], spec["containers"]
        self._ports = {port["name"]: port["containerPort"] for port in self._main["ports"]}
        self._pod = Pod(containers, containers.host(*names), spec, fields)
        self.sidecar = self._pod.start(self._sidecar)

    def start(self) -> None:
        self.sidecar.until_said("wrote /etc/quorumlog/node.toml")
        self._pod.start(self._sidecar, *self._sidecar["startupProbe"]["exec"]["command"]).result()
        self.main = self._pod.start(self._main)

    def restart(self, nodes: Any) -> None:
        self.main.stop()
        self._pod = self._pod.replaced(nodes["template"]["spec"])
        self.main = self._pod.start(*nodes["template"]["spec"]["containers"])
        self.until("readinessProbe")

    def expose(self, containers: Containers, service: Any, name: str) -> None:
        """Forward the Service's ports from a host of that name, as a load balancer does."""
        ports = [f"{one['port']}:{self._ports[one['targetPort']]}" for one in service["spec"]["ports"]]
        command = ["python", str(Path(__file__).with_name("forward.py")), self._pod.host.address, *ports]
        containers.start(containers.host(name), command, image.ENVIRONMENT).until_said("forwarding")

    def until(self, probe: str, status: int = 200) -> None:
        page = self._main[probe]["httpGet"]
        self._pod.host.until(self._ports[page["port"]], page["path"], status)

    def passes_startup_probe(self) -> bool:
        port = self._ports[self._main["startupProbe"]["tcpSocket"]["port"]]
        with socket.socket() as probe:
            return probe.connect_ex((self._pod.host.address, port)) == 0


@pytest.mark.checks(
    "taken by kube-apiserver",
    *templates("admin", "disruption-budget", "jobs", "rbac", "s*"),
)
@pytest.mark.checks(
    "run: founding, renewal, scaling up and down, without a kubelet",
    "helm/quorumlog/scripts/members.py",
    "helm/quorumlog/scripts/sidecar.py",
    *templates(
        "NOTES",
        "_helpers",
        "_programs",
        "admin",
        "archives",
        "bridges",
        "jobs",
        "mirrors",
        "rbac",
        "scripts",
        "statefulset",
    ),
)
@pytest.mark.usefixtures("api_server")
def test_a_release_is_founded_renewed_and_scaled(containers: Containers) -> None:
    def join() -> str:
        (job,) = get("jobs", "--selector=app.kubernetes.io/component=join")["items"]
        return run_pod(containers, job)

    def leave(replicas: int, code: int = 0) -> str:
        return run_pod(containers, rendered(f"--set=replicas={replicas}")["Job", "quorumlog-leave"], code=code)

    def admin(command: str) -> Any:
        words = f"quorumlog {command} --output json".split()
        said = run_pod(containers, get("deployment", "quorumlog-admin"), *words)
        return json.loads(said[said.index("{") :])

    assert_all_is_valid_and_restricted()
    notes = upgrade(NAMES, PROGRAMS)
    before = get("statefulset", "quorumlog")["spec"]
    nodes = [Node(containers, before, index, f"zone-{index + 1}") for index in range(3)]
    nodes[0].sidecar.until_said("secrets/quorumlog-1-tls: Not Found; make it from the node's folder")
    follow(notes)
    assert_cert_manager_is_asked_for_the_same_names()
    account = f"--as=system:serviceaccount:{NAMESPACE}:quorumlog"
    assert "Forbidden" in run("kubectl", "get", "secret", "quorumlog-admin-tls", account, code=1)

    leave(3)  # a cluster that is down can be upgraded
    assert "no cluster answers, so node 3 cannot be drained" in leave(2, code=1)
    for node in nodes:
        node.start()
    for node in nodes:
        node.until("livenessProbe")
        node.until("readinessProbe", 503)
    assert "initialized with 3 nodes" in join()
    admin("topic create orders -p 1 -r 3")
    assert_clients_get_in_from_outside(containers, nodes)
    assert_bridge_and_mirror_run(containers, get("deployment", "quorumlog-admin"))
    assert_the_archiver_runs(containers)

    follow(upgrade(NAMES, PERMISSIONS, "--set=replicas=4"))
    assert get("statefulset", "quorumlog")["spec"] == before | {"replicas": 4}, "scaling restarts no pod"
    fourth = Node(containers, before, 3)
    fourth.sidecar.until_said("has no label topology.kubernetes.io/zone, so this node has no rack")
    fourth.start()
    assert re.search("is a member.*permissions are on", join(), re.DOTALL)
    for node in nodes:
        node.main.until_said("reloaded its TLS files")
    for node in (*nodes, fourth):
        node.until("readinessProbe")
        assert node.passes_startup_probe()
    admin("cluster reassign orders 0 --to 4,1,2")

    refusal = leave(2, code=1)
    assert "node 3 cannot be drained, so none is removed" in refusal
    assert "node 4 is eligible for replicas again" in refusal
    assert "node 4 was removed" in leave(3)
    fourth.main.stop()
    fourth.sidecar.stop()
    left = admin("cluster status")["nodes"]
    assert [(one["host"], one["rack"]) for one in left] == [(f"machine-{n}", f"zone-{n}") for n in (1, 2, 3)]
    assert all("orders" in {replica["topic"] for replica in one["replicas"]} for one in left)

    create_admin = "echo admin-password | quorumlog user create admin --new-password-file -"
    run_pod(containers, get("deployment", "quorumlog-admin"), "sh", "-c", create_admin)
    run("kubectl", "create", "secret", "generic", "login", "--from-literal=password=admin-password\n")
    upgrade(NAMES, PERMISSIONS, PASSWORDS)
    for node in nodes:
        node.restart(get("statefulset", "quorumlog")["spec"])
    assert "permissions are on" in join()
    run_pod(containers, get("deployment", "quorumlog-admin"), "python", str(Path(__file__).with_name("logins.py")))

    assert "delete statefulset quorumlog --cascade=orphan" in upgrade("--set=storage.size=30Gi", code=1)


@pytest.mark.checks("run: a company's certificate on the client ports", *templates("bridges", "jobs", "statefulset"))
@pytest.mark.usefixtures("api_server")
def test_a_release_with_a_companys_certificate_is_founded_and_serves_rocketmq(containers: Containers) -> None:
    hosts = ",".join(f"quorumlog-{number}.{NAMESPACE}.svc.cluster.local,log-{number}.example.org" for number in (1, 2))
    run("quorumlog", "cert", "company", f"--node=9={hosts}", "--client=admin", "--client=bridge")
    for secret, folder in {"public": "node-9", "admin": "client-admin", "bridge": "client-bridge"}.items():
        run("kubectl", "create", "secret", "generic", secret, f"--from-file=company/{folder}")
    run("kubectl", "create", "secret", "generic", "users", "--from-literal=users.txt=shop:shop-password")
    words = "rocketmq --listen 0.0.0.0:8081 --listen-insecure --users /secrets/users/users.txt"
    values = as_flag(
        replicas=2,
        mirrors={"old": {"from": "kafka://old:9092", "secrets": ["bridge"]}},
        tls={"clientPortsSecret": "public", "adminSecret": "admin"},
        bridges={"mq": {"args": words.split(), "port": 8081, "secrets": ["users"], "tlsSecret": "bridge"}},
        settings={
            "oidc_issuer": "http://127.0.0.1:1",
            "oidc_audience": "quorumlog",
            "oidc_token_types": ["at+jwt", "JWT"],
            "trusted_proxies": [],
        },
    )
    follow(upgrade(NAMES, PERMISSIONS, values))
    run_pod(containers, get("deployment", "quorumlog-mirror-old"), "python", "-c", LOAD_KAFKA_KEY)
    nodes = [Node(containers, get("statefulset", "quorumlog")["spec"], index) for index in range(2)]
    for node in nodes:
        node.start()
    for node in nodes:
        node.until("livenessProbe")
    (job,) = get("jobs", "--selector=app.kubernetes.io/component=join")["items"]
    assert "permissions are on" in run_pod(containers, job)

    admin = get("deployment", "quorumlog-admin")
    prepare = (
        "quorumlog topic create orders -p 1 -r 2;"
        "echo shop-password | quorumlog user create shop --new-password-file -;"
        "quorumlog acl add shop --role writer --topic orders"
    )
    run_pod(containers, admin, "sh", "-ec", prepare)
    spec, host = get("deployment", "quorumlog-bridge-mq")["spec"]["template"]["spec"], containers.host()
    Pod(containers, host, spec, {}).start(spec["containers"][0]).until_said("ready ")
    run(sys.executable, "-c", SEND_WITH_ROCKETMQ, f"{host.address}:8081")
    assert "book" in run_pod(containers, admin, "quorumlog", "consume", "orders", "-o", "start", "--until", "end")


@pytest.mark.checks("run: the guide's install, with passwords only", *templates("jobs", "statefulset"))
@pytest.mark.usefixtures("api_server")
def test_a_release_with_passwords_is_closed_before_its_job_runs(containers: Containers) -> None:
    guide = (ROOT / "docs/cluster/kubernetes.md").read_text().replace("\\\n", "")
    values = re.findall(r"^helm install \S+ \S+ (.*)", guide, re.MULTILINE)[0].split()
    run("kubectl", "create", "secret", "generic", "login", "--from-literal=password=admin-password")
    follow(upgrade(*values, PASSWORDS, "--set=replicas=1"))
    (node := Node(containers, get("statefulset", "quorumlog")["spec"], 0)).start()
    node.until("livenessProbe")
    admin = get("deployment", "quorumlog-admin")
    anonymous = "env -u QUORUMLOG_USER -u QUORUMLOG_PASSWORD_FILE quorumlog cluster init --expect 1"
    assert "login is required" in run_pod(containers, admin, *anonymous.split(), code=1)
    (job,) = get("jobs", "--selector=app.kubernetes.io/component=join")["items"]
    assert "permissions are on" in run_pod(containers, job)
    run_pod(containers, admin, "python", str(Path(__file__).with_name("logins.py")))


def assert_clients_get_in_from_outside(containers: Containers, nodes: list[Node]) -> None:
    for number, node in enumerate(nodes, 1):
        node.expose(containers, get("service", f"quorumlog-{number}-external"), f"log-{number}.example.org")
    known = (containers.volume("etc") / "hosts").read_text().splitlines(keepends=True)
    Path("hosts").write_text("".join(line for line in known if "cluster.local" not in line))
    mounts = Mount(Path("hosts").resolve(), "/etc/hosts"), Mount(Path("pki/client-admin").resolve(), "/tls")
    command = [
        "python",
        str(Path(__file__).with_name("outside.py")),
        "/tls",
        "log-1.example.org",
        "7070",
        "9092",
        "5671",
        "8883",
    ]
    containers.start(containers.host(), command, image.ENVIRONMENT, mounts, user=0).result()


def assert_the_archiver_runs(containers: Containers) -> None:
    """Its pod has no bucket here, so it writes to its scratch folder."""
    deployment = get("deployment", "quorumlog-archive-lake")
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    command = shlex.join(container["command"]).replace("s3://lake/prod", "/scratch/lake")
    script = f"{command} --until-idle && find /scratch/lake/orders"
    assert ".parquet" in run_pod(containers, deployment, "sh", "-c", script)


def assert_bridge_and_mirror_run(containers: Containers, admin: Any) -> None:
    def start(name: str) -> tuple[str, Container]:
        spec, host = get("deployment", f"quorumlog-{name}")["spec"]["template"]["spec"], containers.host()
        return host.address, Pod(containers, host, spec, {}).start(spec["containers"][0])

    address, bridge = start("bridge-in")
    with zmq.Context() as context, context.socket(zmq.REQ) as sender:
        sender.rcvtimeo, sender.linger = 60_000, 0
        sender.connect(f"tcp://{address}:5555")
        sender.send(b"bridged")
        assert sender.recv() == b"OK 0 0"
    bridge.stop()

    source = start_source(containers)
    run("kubectl", "create", "secret", "generic", "old", f"--from-file={source.client_tls}")
    _, mirror = start("mirror-old")
    until(lambda: "history" in run_pod(containers, admin, "quorumlog", "topic", "list"), pause=2, seconds=90)
    run_pod(containers, admin, "quorumlog", "mirror", "promote", "old")
    assert "kept" in run_pod(containers, admin, "quorumlog", "consume", "history", "-o", "start", "--until", "end")
    until(lambda: "sleep" in run("pgrep", "--list-name", "--pgroup", mirror.process.pid), "its pod idles", pause=0.5)
    mirror.stop()
    source.node.stop()


def assert_all_is_valid_and_restricted() -> None:
    of_operators = "Certificate", "PodMonitor", "PrometheusRule"
    made = [*rendered(*EVERYTHING).values(), *rendered(NOTHING).values()]
    known = yaml.safe_dump_all(one for one in made if one["kind"] not in of_operators)
    run("kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f", "-", input=known)


def assert_cert_manager_is_asked_for_the_same_names() -> None:
    asked = rendered(*EVERYTHING)["Certificate", "quorumlog-2"]["spec"]
    made = x509.load_pem_x509_certificate(Path("pki/node-2/tls.crt").read_bytes())
    names = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert (asked["secretName"], {*asked["dnsNames"], *asked["ipAddresses"]}) == (
        "quorumlog-2-tls",
        {str(name.value) for name in names},
    )


@pytest.mark.checks("linted: helm lint", "helm/quorumlog/*.yaml", "helm/quorumlog/values.schema.json", *templates("*"))
def test_helm_finds_no_fault_with_the_chart_and_names_wrong_values() -> None:
    for values in ((), EVERYTHING, (NOTHING,)):
        run("helm", "lint", "--strict", CHART, *VALUES, *values)
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version("quorumlog")
    for wrong, words in {
        "image.repository=": "set image.repository to where you have pushed",
        "settings.node_id=1": "settings.node_id is set by the chart",
        "permissions.enabled=true,settings.tls_client_certificates=false": "set permissions.adminSecret",
        "permissions.loginRequired=true,settings.tls_client_certificates=false": "set permissions.adminSecret",
        "external.enabled=true": "set external.host",
        "external.enabled=true,external.host=one.example.org": "put {id} into external.host",
        "image.digest=latest": "digest",
        "tls.clientPortsSecret=public": "set tls.adminSecret",
        "tls.clientPortsSecret=a,tls.adminSecret=b,bridges.mq.args={rocketmq}": "set bridges.mq.tlsSecret",
        "replicaCount=5": "replicaCount",
    }.items():
        assert words in run("helm", "template", CHART, *VALUES, f"--set={wrong}", code=1)


@pytest.mark.checks("linted: selectors and contents", *templates("services", "disruption-budget", "monitoring"))
def test_what_is_meant_for_nodes_selects_them_alone_and_need_not_wait_for_them() -> None:
    made = rendered(*EVERYTHING)
    specs = {key: one["spec"] for key, one in made.items() if "spec" in one}
    pods = [(kind, spec["template"]["metadata"]["labels"]) for (kind, _), spec in specs.items() if "template" in spec]
    for (kind, name), spec in specs.items():
        if kind in ("Service", "PodDisruptionBudget", "PodMonitor") and POD_NAME not in spec["selector"]:
            selector = spec["selector"].get("matchLabels", spec["selector"])
            meant = "Deployment" if "bridge" in name else "StatefulSet"
            assert [owner for owner, labels in pods if selector.items() <= labels.items()] == [meant], kind
    assert specs["StatefulSet", "quorumlog"]["podManagementPolicy"] == "Parallel"
    assert specs["PrometheusRule", "quorumlog"]["groups"][0]["rules"] == ALERTS
    assert json.loads(made["ConfigMap", "quorumlog-dashboard"]["data"]["quorumlog.json"]) == DASHBOARD


@pytest.mark.checks("linted: the backup job is rendered", "helm/quorumlog/templates/backup.yaml")
def test_the_backup_job() -> None:
    options = "--verify", "--keep", "7", "--warn-after", "26h"
    job = rendered("--set=backup.url=s3://b/p,backup.secret=keys")["CronJob", "quorumlog-backup"]
    (container,) = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    assert container["command"] == ["quorumlog", "backup", "create", "s3://b/p", *options]
    assert container["envFrom"] == [{"secretRef": {"name": "keys"}}]
    assert ("CronJob", "quorumlog-backup") not in rendered()
