"""What the chart's optional values render."""

import json

import pytest

from tests.deploy.chart import CHART, DIGEST, EVERYTHING, NAMES, PROGRAMS, VALUES, rendered, templates
from tests.deploy.tools import run

pytestmark = [
    pytest.mark.checks(
        "linted: optional values are rendered",
        *templates("_network", "_schedule", "certificates", "external", "network-policy"),
    ),
    pytest.mark.processes,
]


@pytest.fixture(scope="module")
def made():
    return rendered(*EVERYTHING)


def test_a_chart_that_is_off_needs_no_image_and_makes_nothing():
    assert rendered(*EVERYTHING, "--set=enabled=false,image.repository=") == {}


def test_the_values_of_an_older_release_suffice():
    new = "enabled forceRevision service external networkPolicy mirrors bridges affinity tls.extraNames image.digest"
    new += " messaging archives nodeArchive"
    assert rendered(*(f"--set={key}=null" for key in new.split())).keys() == rendered().keys()


@pytest.mark.parametrize(
    ("value", "ending"),
    [
        ("backup.schedule=0 */6 * * *", "--warn-after 26h"),
        ("backup.schedule=0 3 * * 0", "--warn-after 170h"),
        ("backup.schedule=@weekly", "--warn-after 170h"),
        ("backup.schedule=0 3 1 * *", "--warn-after 746h"),
        ("backup.schedule=0 3 */1 * *", "--warn-after 26h"),
        ("backup.schedule=@daily", "--warn-after 26h"),
        ("backup.schedule=@every 48h", "--warn-after 50h"),
        ("backup.schedule=0 3 * * MON-FRI", "--warn-after 74h"),
        ("backup.schedule=0 3 1 * 0", "--warn-after 170h"),
        ("backup.schedule=0 3 1 1/3 *", "--warn-after 2210h"),
        ("backup.warnAfter=never", "--warn-after never"),
        ("image.tag=0.3.0", "s3://b/p --keep 7"),
    ],
)
def test_the_backup_options_fit_the_schedule_and_the_image(value, ending):
    job = rendered(f"--set=backup.url=s3://b/p,backup.secret=keys,{value}")["CronJob", "quorumlog-backup"]
    (container,) = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    assert " ".join(container["command"]).endswith(ending)


def test_the_nodes_get_their_values_and_stay_apart(made):
    pod = made["StatefulSet", "quorumlog"]["spec"]["template"]["spec"]
    (node,) = pod["containers"]
    assert node["image"].endswith(f"@{DIGEST}")
    assert {"name": "QUORUMLOG_CONSOLE_HOSTS", "value": "a.example.org,b.example.org"} in node["env"]
    assert node["volumeMounts"][-1]["name"] == pod["volumes"][-1]["name"] == "audit"
    rules = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert [rule["topologyKey"] for rule in rules] == ["shelf", "kubernetes.io/hostname"]


def test_each_node_has_its_own_names(made):
    assert made["Service", "quorumlog"]["spec"]["type"] == "NodePort"
    assert made["Service", "quorumlog-2-external"]["metadata"]["annotations"] == {"name": "log-2"}
    certificate = made["Certificate", "quorumlog-2"]["spec"]
    assert {"log-2.example.org", "log.example.org"} < set(certificate["dnsNames"])
    assert certificate["ipAddresses"] == ["192.0.2.2"]


@pytest.mark.parametrize(("value", "port"), [("mqtt=30800", 30802), ("amqp=31000", None)])
def test_mqtt_takes_no_node_port_that_another_release_may_have(value, port):
    made = rendered(f"--set=external.enabled=true,external.host=a,external.type=NodePort,external.nodePorts.{value}")
    ports = {one["targetPort"]: one.get("nodePort") for one in made["Service", "quorumlog-2-external"]["spec"]["ports"]}
    assert ports["mqtt"] == port


@pytest.mark.parametrize("others", [(), (NAMES,)], ids=["alone", "beside a Service for each node"])
def test_one_service_opens_only_a_grpc_port_under_a_name_that_every_node_has(others):
    values = "messaging.enabled=true,messaging.host=one.example.org,networkPolicy.enabled=true,tls.issuerRef.name=ca"
    made = rendered(*others, f"--set={values}")
    service, nodes = made["Service", "quorumlog-messaging"]["spec"], made["StatefulSet", "quorumlog"]["spec"]
    assert (service["type"], service["selector"]) == ("LoadBalancer", nodes["selector"]["matchLabels"])
    (port,) = [one["targetPort"] for one in service["ports"]]
    assert port in [one["name"] for one in nodes["template"]["spec"]["containers"][0]["ports"]]
    (for_anyone,) = [rule for rule in made["NetworkPolicy", "quorumlog"]["spec"]["ingress"] if "from" not in rule]
    assert {"port": port} in for_anyone["ports"]
    for number in (1, 2, 3):
        assert "one.example.org" in made["Certificate", f"quorumlog-{number}"]["spec"]["dnsNames"]


def test_the_nodes_get_an_archives_place_and_keys_of_their_own():
    place = "--set=nodeArchive.url=s3://lake/prod"
    made = rendered(place, "--set=nodeArchive.secret=read-only")
    (node,) = made["StatefulSet", "quorumlog"]["spec"]["template"]["spec"]["containers"]
    assert {"name": "QUORUMLOG_ARCHIVE", "value": "s3://lake/prod"} in node["env"]
    assert node["envFrom"] == [{"secretRef": {"name": "read-only"}}]
    assert "nodeArchive.secret" in run("helm", "template", "quorumlog", CHART, *VALUES, place, code=1)


def test_an_archiver_gets_its_topics_and_the_keys_of_its_bucket(made):
    (container,) = made["Deployment", "quorumlog-archive-lake"]["spec"]["template"]["spec"]["containers"]
    assert " ".join(container["command"]) == "quorumlog archive run s3://lake/prod orders --keep 365d"
    assert container["envFrom"] == [{"secretRef": {"name": "lake"}}]
    without_keys = "--set=archives.lake.url=s3://lake/prod,archives.lake.topics[0]=orders"
    assert "archives.lake.secret" in run("helm", "template", "quorumlog", CHART, *VALUES, without_keys, code=1)


def test_a_bridge_is_no_administrator(made):
    assert "admin" not in json.dumps(made["Deployment", "quorumlog-bridge-in"])
    issued = rendered(PROGRAMS, "--set=tls.issuerRef.name=ca")
    assert "admin" not in json.dumps(issued["Deployment", "quorumlog-bridge-in"])
    assert issued["Certificate", "quorumlog-bridge-in"]["spec"]["commonName"] == "bridge-in"


def test_the_policy_has_every_port_and_an_empty_list_of_clients_opens_none(made):
    rules = made["NetworkPolicy", "quorumlog"]["spec"]["ingress"]
    (node,) = made["StatefulSet", "quorumlog"]["spec"]["template"]["spec"]["containers"]
    sources = {port["port"]: rule.get("from") for rule in rules for port in rule["ports"]}
    assert {port["name"] for port in node["ports"]} <= sources.keys()
    assert sources["peer"] == [{"podSelector": made["StatefulSet", "quorumlog"]["spec"]["selector"]}]
    assert sources["client"] == [{"podSelector": made["NetworkPolicy", "quorumlog"]["spec"]["podSelector"]}]
