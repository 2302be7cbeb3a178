"""The ACLs that the archive's guide names are enough, and each is needed."""

import shlex
import textwrap
from pathlib import Path

import pytest

from quorumlog.cli.main import main
from tests.docs.markdown import FENCE, ROOT
from tests.harness.waiting import until
from tests.integration.programs import Program
from tests.kafka.cluster import fresh
from tests.security.site import PASSWORD, acl_of

pytestmark = pytest.mark.slow

SECTION = (ROOT / "docs/messaging/archive.md").read_text().partition("\n## Permissions\n")[2].partition("\n## ")[0]
# The section's five `quorumlog acl add` commands, in their order.
COPY, TRIM, SEE_READERS, READ, RESTORE = [
    line for fence in FENCE.finditer(SECTION) for line in textwrap.dedent(fence["code"]).splitlines()
]


@pytest.fixture
def topic(site):
    """A new topic with one record."""
    name = fresh("logs")
    site.native.topics.create(name, partitions=1)
    with site.native.producer() as producer:
        producer.send(name, b"kept")
    return name


@pytest.fixture
def run_as(site, topic, tmp_path, monkeypatch):
    """Runs a command as a user, with the test's topic in place of `logs`. Returns its exit code."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "password").write_text(PASSWORD)

    def run(user, command):
        login = "-b", site.bootstrap, "--user", user, "--password-file", "password"
        return main([*shlex.split(command.replace("logs", topic)), *login])

    return run


@pytest.fixture
def user_with(site, run_as):
    """Makes a user, and runs these commands of the guide for it."""

    def make(*grants):
        user = site.user()
        for grant in grants:
            options = shlex.split(grant)[4:]  # after "quorumlog acl add USER"
            assert run_as("admin", shlex.join(["acl", "add", user, *options])) == 0
        return user

    return make


def values(site, topic):
    with site.native.consumer(topic, start="earliest", stop="latest") as consumer:
        return [record.value for record in consumer]


def test_the_permissions_of_the_guide_are_enough(site, topic, run_as, user_with, capfd):
    assert run_as(user_with(COPY), "archive run lake logs --until-idle") == 0
    assert run_as(user_with(COPY), "archive status lake") == 0
    assert run_as(user_with(COPY, TRIM, SEE_READERS), "archive run lake logs --local 0s --until-idle") == 0
    assert values(site, topic) == []

    reader = user_with(READ)
    capfd.readouterr()
    assert run_as(reader, "consume logs -g audit --archive lake -o start --until end") == 0
    assert capfd.readouterr().out == "kept\n"
    restore = "archive restore lake logs --as logs-again"
    assert run_as(reader, restore) == 1
    assert f"--topic {topic}-again" in capfd.readouterr().err
    restorer = user_with(RESTORE)
    assert run_as(restorer, restore) == 0
    assert run_as(restorer, restore) == 0  # it resumes
    assert values(site, f"{topic}-again") == [b"kept"]


@pytest.mark.parametrize(
    ("missing", "advice"),
    [
        ("read topic {topic}", "--topic {topic}"),
        ("read group quorumlog-archive-*", "--operation read --group quorumlog-archive-"),
        ("alter-configs topic {topic}", "--operation alter-configs --topic {topic}"),
        ("delete topic {topic}", "--operation delete --topic {topic}"),
        ("describe topic *", "--operation describe --topic '*'"),
        ("describe group *", "--operation describe --group '*'"),
    ],
)
def test_without_one_permission_nothing_is_trimmed_and_the_fix_is_named(
    site, topic, run_as, user_with, missing, advice, capfd
):
    user = user_with(COPY, TRIM, SEE_READERS)
    site.native.acls.remove([acl_of(user, missing.format(topic=topic))])
    capfd.readouterr()
    assert run_as(user, "archive run lake logs --local 0s --until-idle") == 1
    assert advice.format(topic=topic) in capfd.readouterr().err
    assert values(site, topic) == [b"kept"]


def test_a_service_that_can_no_longer_see_all_groups_stops_trimming(site, topic, user_with):
    user = user_with(COPY, TRIM, SEE_READERS)
    options = "--local", "0s", "--file-age", "0.2s", "--user", user, "--password-file", "password"
    with Program(site.bootstrap).running("archive", "run", "lake", topic, *options) as process:
        until(lambda: values(site, topic) == [], "it has trimmed")
        site.native.acls.remove([acl_of(user, "describe group *")])
        with site.native.producer() as producer:
            producer.send(topic, b"unread")
        until(lambda: len(list(Path("lake").rglob("*.parquet"))) == 2, "it is stored")
        process.terminate()
        assert "is not trimmed" in process.stderr.read()
    assert values(site, topic) == [b"unread"]


@pytest.mark.parametrize("deny", ["!describe group {topic}-readers", "!all group {topic}*", "!all topic {topic}-jobs"])
def test_a_deny_that_could_hide_a_reader_stops_trimming_and_is_not_named(site, topic, run_as, user_with, deny, capfd):
    user = user_with(COPY, TRIM, SEE_READERS)
    hiding = acl_of(user, deny.format(topic=topic))
    site.native.acls.add([hiding, acl_of(user, "!read topic salaries"), acl_of(user, "!read group payroll")])
    command = "archive run lake logs --local 0s --until-idle"
    capfd.readouterr()
    assert run_as(user, command) == 1
    told = capfd.readouterr().err
    assert "quorumlog acl list" in told
    assert hiding.name not in told
    assert "without --local" in told  # a way out that weakens no ACL
    assert values(site, topic) == [b"kept"]
    assert "retention.ms" not in site.native.topics.describe(topic).configs

    site.native.acls.remove([hiding])  # the other two hide nothing
    assert run_as(user, command) == 0
    assert values(site, topic) == []
