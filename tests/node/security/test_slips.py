"""A forgotten resource or a misspelled name grants nothing unnoticed, and a reader destroys nothing."""

import shlex

import pytest

from quorumlog import NotAuthorized
from quorumlog.cli.main import main
from quorumlog.common.acls import Acl
from tests.console.web import Http, console_address
from tests.node.security.site import PASSWORD

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def run(site, monkeypatch, capsys):
    def run(line, code=0):
        assert main([*shlex.split(line), "-b", site.bootstrap, "--user", "admin"]) == code
        return capsys.readouterr().err

    monkeypatch.setenv("QUORUMLOG_PASSWORD", PASSWORD)
    return run


@pytest.mark.parametrize("role", ["reader", "writer", "admin"])
def test_a_role_is_granted_on_everything_only_if_that_is_spelled_out(site, run, role):
    user = site.user()

    def acls():
        return {one for one in site.native.acls.list() if one.principal == user}

    everything = run(f"acl add {user} --role {role}", 2).rpartition(" pass ")[2]
    assert not acls()
    run(f"acl add {user} --role {role} {everything}")
    assert acls() == set(Acl.for_role(user, role, name="*"))
    run(f"acl remove {user} --role {role}")
    assert not acls()


def test_a_dry_run_leaves_permissions_on(site, run):
    run("acl disable --dry-run")
    assert site.native.acls.enabled()


def test_a_role_needs_a_name_in_python_and_in_the_console(site):
    http = Http(console_address(site, 1), f"admin:{PASSWORD}")
    for role in "reader", "writer", "admin":
        for resource_type in None, "topic":
            with pytest.raises(ValueError, match="name"):
                Acl.for_role("shop", role, resource_type)
        for given in {}, {"name": ""}, {"name": " "}, {"resource_type": "topic"}:
            http("POST /api/acls", {"principal": "shop", "operation": role, **given}, 400)


def test_a_name_that_does_not_exist_is_accepted_with_a_remark(site, run):
    user = site.user()
    site.native.amqp.create_vhost("known")
    assert not run(f"acl add {user} --role reader --any /known/* --topic //a/b")
    assert not run("acl add device-acme:d7 --role reader --mqtt-topic a")
    for line in (
        "acl add typo --role reader --topic a",
        f"acl add {user} --role reader --any /typo/*",
        "quota set typo --requests 5",
        "limit set --for-user oidc:typo --connections 5",
        "limit set --vhost typo --queues 5",
    ):
        assert "typo" in run(line), line
    http = Http(console_address(site, 1), f"admin:{PASSWORD}")
    for request, body in {
        "POST /api/acls": {"principal": "typo", "operation": "reader", "name": "b"},
        "POST /api/quotas": {"user": "typo", "requests": 6},
        "POST /api/limits": {"scope": "vhost", "team": "typo", "name": "queues", "maximum": 6},
    }.items():
        (warning,) = http(request, body)["warnings"]
        assert "typo" in warning


def test_a_reader_cannot_purge_and_purging_needs_no_delete_on_the_topic(site):
    site.native.topics.create("slip.events", partitions=1)
    site.native.queues.create("slip.jobs", topic="slip.events")
    with site.native.producer() as producer:
        for value in b"one", b"two":
            producer.send("slip.events", value)
    with site.client(site.user("read topic slip.*")) as reader:
        for selection in {}, {"offsets": [(0, 0)]}:
            with pytest.raises(NotAuthorized, match="delete"):
                reader.queues.purge("slip.jobs", **selection)
    with site.client(site.user("read topic slip.*", "delete topic slip.jobs")) as operator:
        assert operator.queues.purge("slip.jobs", offsets=[(0, 0)]) == 1
        assert operator.queues.purge("slip.jobs") == 1
