"""The chart under Kubernetes' own scheduler and controllers. The check reports on pods in place of a kubelet."""

import json
from collections import Counter

import pytest

from tests.deploy.chart import PROGRAMS, templates, upgrade
from tests.deploy.kubernetes import NAMESPACE, create, get, start_controllers
from tests.deploy.tools import run
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

ZONES = "aaaabbcc"
OUTSIDE = "--set-json=external=" + json.dumps({"enabled": True, "type": "NodePort", "host": "example.org"})


def eventually(condition, what):
    return until(condition, what, pause=0.5, seconds=90)


def pods(component="node"):
    """Those that are scheduled, by name."""
    found = get("pods", f"--selector=app.kubernetes.io/component={component}")["items"]
    return {one["metadata"]["name"]: one for one in found if one["spec"].get("nodeName")}


def stopping():
    return [name for name, one in pods().items() if "deletionTimestamp" in one["metadata"]]


def report(*nodes, ready=True):
    for node in nodes:
        eventually(lambda node=node: f"quorumlog-{node}" in pods(), f"pod {node} is scheduled")
        conditions = [{"type": "Ready", "status": str(ready)}]
        status = {"phase": "Running", "podIP": f"10.78.1.{node}", "conditions": conditions}
        run(
            "kubectl", "patch", "pod", f"quorumlog-{node}", "--subresource=status", "-p", json.dumps({"status": status})
        )


def replace(node, ready=True):
    """This pod, and no other, is asked to stop; then its successor starts."""
    assert eventually(stopping, "a pod is stopped") == [f"quorumlog-{node}"]
    run("kubectl", "delete", "pod", f"quorumlog-{node}", "--force", "--wait=false")
    report(node, ready=ready)


def evict(node, code=0):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"quorumlog-{node}"}}
    path = f"/api/v1/namespaces/{NAMESPACE}/pods/quorumlog-{node}/eviction"
    return run("kubectl", "create", "--raw", path, "-f", "-", input=json.dumps(eviction), code=code)


def endpoints(service):
    slices = get("endpointslices", f"--selector=kubernetes.io/service-name={service}")["items"]
    return {(to["addresses"][0], at["port"]) for one in slices for to in one["endpoints"] or () for at in one["ports"]}


def pods_per_zone():
    return sorted(Counter(one["spec"]["nodeName"][0] for one in pods().values()).values())


def change(values, code=0):
    return upgrade("--reuse-values", f"--set={values}", code=code)


@pytest.fixture
def machines(api_server, containers):
    start_controllers(containers)
    room = {"capacity": {"cpu": "4", "memory": "16Gi", "pods": "110"}}
    disk = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
    for number, zone in enumerate(ZONES):
        name = f"{zone}{number}"
        create("Node", name, {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}, status=room)
        create("PersistentVolume", name, {}, spec=disk)


@pytest.mark.checks(
    "run: scheduling, evictions and upgrades under real controllers",
    *templates("_quorum", "archives", "backup", "bridges", "disruption-budget", "external", "mirrors", "statefulset"),
)
def test_no_eviction_or_upgrade_stops_a_second_node(machines):
    notes = upgrade(PROGRAMS, OUTSIDE, "--set=backup.url=s3://b/p,backup.secret=s,networkPolicy.enabled=true")
    assert "WARNING: permissions are off" in notes
    run("kubectl", "create", "job", "backup", "--from=cronjob/quorumlog-backup")
    report(1, 2, 3)
    for component in ("admin", "join", "backup", "mirror-old", "archive-lake", "bridge-in"):
        eventually(lambda component=component: pods(component), f"{component} is admitted and scheduled")
    assert pods_per_zone() == [1, 1, 1]
    reached = eventually(lambda: endpoints("quorumlog-2-external"), "the Service has endpoints")
    assert reached == {("10.78.1.2", port) for port in (17070, 19092, 5671, 8883)}

    eventually(lambda: get("pdb", "quorumlog")["status"]["disruptionsAllowed"], "one pod may be evicted")
    evict(1)
    assert "disruption budget" in evict(2, code=1)
    assert "not ready: quorumlog-1" in change("image.tag=next", code=1), "a pod that stops may still look ready"
    replace(1, ready=False)
    assert "forceRevision=2" in change("image.tag=next", code=1)
    change("image.tag=bad,forceRevision=2")
    replace(3, ready=False)
    assert "forceRevision=3" in change("image.tag=next", code=1), "an override serves once"
    assert "WARNING" not in change("permissions.enabled=true"), "what restarts no node gets through"

    report(1)
    change("image.tag=good")  # it begins with the one pod that is down
    for node in (3, 2, 1):
        replace(node)

    change("replicas=5")
    report(4, 5)
    assert (pods_per_zone(), stopping()) == ([1, 2, 2], [])
    assert "without a drain" in change("replicas=3,drainOnScaleDown=false", code=1)
    report(1, 2, 3, 4, 5, ready=False)
    change("image.tag=repaired")
