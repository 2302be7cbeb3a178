"""From a file into one real cluster, and from there into another."""

import json

import pytest
from confluent_kafka.admin import AdminClient
from pika.exceptions import AMQPConnectionError, ChannelClosedByBroker

import quorumlog
from quorumlog.cli.main import main
from quorumlog.errors import NotAuthorized
from tests.console.web import Http, console_address
from tests.harness.cluster import Cluster
from tests.harness.waiting import WAIT
from tests.node.security.site import PASSWORD, Site
from tests.tools.definitions.sample import sample

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def check_logins(site):
    with site.amqp("ann", "ann-pässword", "shop") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("orders.ü", durable=True)
        channel.basic_publish("orders", "paid", b"17")
        assert channel.basic_get("orders.ü", auto_ack=True)[2] == b"17"
        with pytest.raises(ChannelClosedByBroker, match="403"):
            channel.queue_declare("other")
    with site.amqp("bob", "bob-pässword") as connection:
        connection.channel().queue_declare("anything", exclusive=True)
    for login in ("ann", "wrong", "shop"), ("bob", "bob-pässword", "shop"), ("guest", "guest"):
        with pytest.raises(AMQPConnectionError, match=r"403|530"):
            site.amqp(*login)
    assert (
        AdminClient(site.settings(sasl_username="ann", sasl_password="ann-pässword")).list_topics(timeout=WAIT).brokers
    )


def check_topics_stay_closed(site):
    site.native.topics.create("payroll")
    site.native.queues.create("jobs")
    with site.amqp("bob", "bob-pässword") as connection, site.client("bob", "bob-pässword") as client:
        connection.channel().queue_declare("own", durable=True)
        assert [queue.name for queue in client.queues.list()] == ["own"]
        for call, name in (client.topics.delete, "payroll"), (client.topics.create, "a"), (client.queues.create, "b"):
            with pytest.raises(NotAuthorized):
                call(name)
        for route in ("ql.topics", "payroll"), ("", "jobs"):
            (channel := connection.channel()).confirm_delivery()
            channel.basic_publish("", "own", b"1")
            with pytest.raises(ChannelClosedByBroker, match="403"):
                channel.basic_publish(*route, b"1")
        for method in "basic_get", "queue_delete":
            with pytest.raises(ChannelClosedByBroker, match="403"):
                getattr(connection.channel(), method)("jobs")


def check_single_changes(site, http):
    path, everything = "/api/permissions/copy/eve", dict.fromkeys(["configure", "write", "read"], ".*")
    http("PUT /api/users/eve", {"password": "old", "tags": "administrator"}, 201)
    http("PUT /api/users/eve", {"password": PASSWORD, "tags": ""}, 204)
    http(f"PUT {path}", everything, 201)
    http(f"PUT {path}", everything | {"read": "(?<!a)b"}, 400)
    http(f"PUT {path}", everything | {"read": ""}, 204)
    assert http(f"GET {path}") == everything | {"user": "eve", "vhost": "copy", "read": ""}
    site.amqp("eve", vhost="copy").close()
    http("DELETE /api/permissions/copy/admin", status=400)
    http(f"DELETE {path}", status=204)
    assert "eve" not in {acl.principal for acl in site.native.acls.list()}
    http("PUT /api/permissions/%2F/eve", everything, 201)
    http(f"PUT /api/permissions/%2F/{site.user('read topic payroll')}", everything, 201)
    assert "payroll" in {acl.name for acl in site.native.acls.list()}
    for status in 204, 404:
        http("DELETE /api/users/eve", status=status)


def test_definitions_move_in_and_on(tmp_path, monkeypatch, capsys):
    def run(*words, user="admin", code=0):
        result = main(["amqp", *map(str, words), "-b", site.bootstrap, "--user", user, "--output", "json"])
        output = capsys.readouterr()
        assert result == code, output
        return output.err if code else json.loads(output.out)

    monkeypatch.setenv("QUORUMLOG_PASSWORD", PASSWORD)
    file = tmp_path / "definitions.json"
    with Site(1) as site:
        watcher, before = site.user("describe cluster", "read group g*", "!read topic secret"), run("export")
        file.write_text(json.dumps(sample() | {"permissions": [{"user": "ann", "vhost": "/"}]}))
        assert "permissions[0].configure" in run("import", file, code=1)
        file.write_text(json.dumps(sample()))
        planned = run("import", file, "--dry-run")
        for words in ["export"], ["import", file]:
            assert "alter" in run(*words, user=watcher, code=1)
        assert run("export") == before
        imported = run("import", file)
        assert (imported, planned["confirm"]) == ({key: planned[key] for key in imported} | {"dry_run": False}, None)
        check_logins(site)
        assert run("import", file)["imported"] == dict.fromkeys(planned["imported"], 0)
        run("export", file)
        assert file.stat().st_mode & 0o777 == 0o600
        exported, acls = json.loads(file.read_bytes()), site.native.acls.list()
        assert exported["users"][1]["password_hash"] == sample()["users"][0]["password_hash"]
        site.native.users.set_password("ann", "new")
        with pytest.raises(AMQPConnectionError, match="403"):
            site.amqp("ann", "ann-pässword", "shop")
    with Site(1) as site:
        http = Http(console_address(site, 1, "management_address"), f"admin:{PASSWORD}")
        assert [one["name"] for one in http("POST /api/definitions", exported)["partial"]] == ["admin"]
        assert http("GET /api/definitions") | {"users": []} == exported | {"users": []}
        assert site.native.acls.list() == acls
        check_logins(site)
        Http(http.address, f"{watcher}:{PASSWORD}")("GET /api/users")
        Http(http.address, f"{watcher}:{PASSWORD}")("GET /api/definitions", status=401)
        http("PUT /api/vhosts/copy", {}, 201)
        http("POST /api/definitions/copy", shop := http("GET /api/definitions/shop"), 204)
        assert run("export", "--vhost", "copy") == shop | {"original_vhost_name": "copy"}
        assert "line 1" in http("POST /api/definitions", "{", 400)["reason"]
        check_topics_stay_closed(site)
        check_single_changes(site, http)


@pytest.mark.sweep(quick=0)
@pytest.mark.quorumlog(nodes=1)
def test_no_lower_policy_takes_the_place_of_one_that_the_node_refuses(quorumlog_client, tmp_path):
    policies = [
        {"vhost": "/", "name": "cap", "pattern": "", "definition": {"max-length": 5}},
        {"vhost": "/", "name": "keep", "pattern": "a{2000}|orders", "priority": 1, "definition": {"max-length": 99}},
    ]
    (file := tmp_path / "definitions.json").write_text(json.dumps({"policies": policies}))
    assert main(["amqp", "import", str(file)]) == 1
    assert not quorumlog_client.amqp.describe().policies


def test_users_are_not_imported_where_their_permissions_would_restrict_nobody(tmp_path, capsys):
    (file := tmp_path / "definitions.json").write_text(json.dumps(sample()))
    with Cluster(1) as cluster, quorumlog.connect(cluster.bootstrap) as client:
        command = ["amqp", "import", str(file), "-b", cluster.bootstrap]
        management = console_address(cluster, 1, "management_address")
        for options in ["--dry-run"], []:
            assert main([*command, *options]) == 1
            assert "acl enable" in capsys.readouterr().err
        assert "acl enable" in Http(management, "guest:guest")("POST /api/definitions", sample(), 400)["reason"]
        assert (client.users.list(), list(client.amqp.describe().vhosts)) == ([], ["/"])
        assert main([*command, "--without-users"]) == 0
        assert client.users.list() == []
        assert "shop" in client.amqp.describe().vhosts

        http = Http(management, "guest:guest")
        http("PUT /api/users/shop", {"password": PASSWORD}, 201)
        everything = dict.fromkeys(["configure", "write", "read"], ".*")
        for kind, body in ("permissions", everything), ("topic-permissions", everything | {"exchange": "events"}):
            assert "acl enable" in http(f"PUT /api/{kind}/shop/shop", body, 400)["reason"]
            http(f"GET /api/{kind}/shop/shop", status=404)
        http("PUT /api/users/guest", {"password": "guest"}, 201)
        http("PUT /api/permissions/shop/guest", everything, 201)

        # The command line can say that it has no effect yet, so there clients can be prepared.
        assert main(["user", "set-permissions", "shop", "", "", ".*", "--vhost=shop", "-b", cluster.bootstrap]) == 0
        assert "acl enable" in capsys.readouterr().err
        main(["doctor", "--output=json", "-b", cluster.bootstrap])
        assert "PERMISSIONS_NOT_ENFORCED" in capsys.readouterr().out


def test_a_users_limit_is_imported():
    user = {"name": "capped", "password": PASSWORD, "limits": {"max-connections": 3}}
    with Site(1) as site:
        http = Http(console_address(site, 1, "management_address"), f"admin:{PASSWORD}")
        http("POST /api/definitions", {"users": [user]}, 204)
        assert http("GET /api/user-limits/capped") == [{"user": "capped", "value": user["limits"]}]
