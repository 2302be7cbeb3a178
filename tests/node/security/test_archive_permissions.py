"""The ACLs that the archive's guide names are enough, and each is needed."""

import asyncio
import re
import shlex
import textwrap

import pytest

from dev.docs.markdown import FENCE, ROOT
from quorumlog import NotAuthorized, aio
from quorumlog.archive.location import open_store
from quorumlog.cli.main import main
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.tools.archiver import duty
from quorumlog.tools.archiver.backlog import FileLimits
from quorumlog.tools.archiver.copier import Totals
from quorumlog.tools.archiver.run import ArchiveRun, Options
from quorumlog.tools.archiver.source import Source
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.security.site import PASSWORD, acl_of

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SECTION = (ROOT / "docs/messaging/archive.md").read_text().partition("\n## Permissions\n")[2].partition("\n## ")[0]
# The section's four `quorumlog acl add` commands, in their order.
COPY, TRIM, READ, RESTORE = [
    line for fence in FENCE.finditer(SECTION) for line in textwrap.dedent(fence["code"]).splitlines()
]
COPY_WITHOUT_SCHEMAS = COPY.replace(f" --topic {SCHEMAS_TOPIC}", "")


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


@pytest.mark.sweep(quick=0)
def test_the_permissions_of_the_guide_are_enough(site, topic, run_as, user_with, capfd):
    assert run_as(user_with(COPY), "archive run lake logs --until-idle") == 0
    assert run_as(user_with(COPY), "archive status lake") == 0
    assert run_as(user_with(COPY, TRIM), "archive run lake logs --local 0s --until-idle") == 0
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
    ],
)
def test_without_one_permission_nothing_is_trimmed_and_the_fix_is_named(
    site, topic, run_as, user_with, missing, advice, capfd
):
    user = user_with(COPY, TRIM)
    site.native.acls.remove([acl_of(user, missing.format(topic=topic))])
    capfd.readouterr()
    assert run_as(user, "archive run lake logs --local 0s --until-idle") == 1
    assert advice.format(topic=topic) in capfd.readouterr().err
    assert values(site, topic) == [b"kept"]


def test_a_running_archiver_notices_a_permission_although_no_topic_has_changed(site, topic):
    user = site.user()

    async def describe_twice():
        async with aio.connect(site.bootstrap, user=user, password=PASSWORD) as client:
            source = Source(client._cluster, WAIT)
            with pytest.raises(NotAuthorized):
                await source.topic(topic)
            await asyncio.to_thread(site.native.acls.add, [acl_of(user, f"read topic {topic}")])
            return await source.topic(topic)

    assert asyncio.run(describe_twice()).name == topic


def test_an_archiver_pauses_before_it_asks_for_a_refused_topic_again(site, topic, tmp_path, monkeypatch):
    monkeypatch.setattr(duty, "RETRY_SECONDS_MIN", 3600)
    monkeypatch.setattr(duty, "RETRY_SECONDS_MAX", 3600)
    user = site.user(f"read topic {topic}", "read group archiver")
    options = Options([topic, "refused"], "archiver", FileLimits(size_bytes=1 << 20, age_ms=0), until_idle=True)

    async def archive():
        async with aio.connect(site.bootstrap, user=user, password=PASSWORD) as client:
            run = ArchiveRun(Source(client._cluster, WAIT), open_store(tmp_path), options, Totals(), print)
            for _ in range(3):
                failures = await run.run(asyncio.Event())
            return failures

    assert [type(one.error) for one in asyncio.run(archive())] == [NotAuthorized]
    assert until(lambda: [line for line in site.logs().splitlines() if user in line and '"denied"' in line])[1:] == []


def test_a_reader_that_a_user_may_not_see_is_spared_and_not_named(site, topic, run_as, user_with, capfd):
    group = fresh("payroll")
    assert run_as("admin", f"group reset {group} -t logs --to start") == 0
    user = user_with(COPY, TRIM)
    capfd.readouterr()
    assert run_as(user, "archive run lake logs --local 0s --until-idle") == 0
    assert run_as(user, "archive status lake") == 0
    assert run_as(user, "topic delete-records logs --before end") == 1
    until(lambda: site.native.topics.holders(topic).holders, "the hold is measured")
    assert run_as(user, "topic describe logs") == 0
    told = "".join(capfd.readouterr())
    assert "group (hidden)" in told
    assert group not in told
    assert values(site, topic) == [b"kept"]
    assert run_as("admin", "topic describe logs") == 0
    assert f"quorumlog group delete {group}" in capfd.readouterr().out


def test_records_with_schemas_stay_while_the_archiver_may_not_read_the_registry(
    site, topic, run_as, user_with, monkeypatch, capfd
):
    user = user_with(COPY_WITHOUT_SCHEMAS, TRIM)
    framed = b"\0\0\0\0\1\2"

    def archive(*sent, code=0):
        with site.native.producer() as producer:
            producer.send_many(topic, sent)
        capfd.readouterr()
        assert run_as(user, "archive run lake logs --local 0s --until-idle") == code
        return capfd.readouterr().err

    assert SCHEMAS_TOPIC not in archive(framed)  # without a registry, its schema is kept elsewhere
    assert values(site, topic) == []

    site.native.topics.create(SCHEMAS_TOPIC)
    monkeypatch.setattr("quorumlog.tools.archiver.partition.SCHEMA_SEARCH_SECONDS", 0)
    monkeypatch.setattr("quorumlog.tools.archiver.source.FETCH_BYTES", 1)  # so each batch takes a round
    with site.native.producer() as producer:
        producer.send(topic, b"plain" * 20_000)
    assert SCHEMAS_TOPIC in archive(b"plain" * 20_000)
    assert values(site, topic) == []

    told = archive(framed, code=1)
    assert values(site, topic) == [framed]
    fix = re.search(r"quorumlog (acl add USER [^)]*)", told)[1]
    assert run_as("admin", fix.replace("USER", user)) == 0
    assert SCHEMAS_TOPIC not in archive()
    assert values(site, topic) == []
    user = user_with(COPY, TRIM)
    assert SCHEMAS_TOPIC not in archive(framed)
