"""What `archive status` says of the archiver. It judges the reports in the commits of the archiver's group."""

import json

import pytest

from quorumlog.archive.disk import DiskStore
from quorumlog.cli.main import main
from quorumlog.common.findings import archives
from quorumlog.tools.archiver.identity import read_identity
from tests.node.security.site import PASSWORD, Site
from tests.tools.archiver.archivers import send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def site():
    with Site(1) as started:
        yield started


@pytest.fixture
def run_as(site, tmp_path, capfd):
    """Runs `archive VERB` on the test's folder as a user. Returns the exit code and the output."""
    (tmp_path / "password").write_text(PASSWORD)

    def run(user, verb, *arguments):
        login = "-b", site.bootstrap, "--user", user, "--password-file", str(tmp_path / "password")
        capfd.readouterr()
        code = main(["archive", verb, str(tmp_path / "lake"), *arguments, *login])
        return code, capfd.readouterr().out

    return run


def create(client, *topics):
    for topic in topics:
        client.topics.create(topic, partitions=1)
        send(client, topic, [0])


def lose_a_record(client, topic):
    """Delete one before it is archived, which stops the archiver."""
    send(client, topic, [1])
    client.topics.delete_records(topic, before={0: 2})


def codes(output):
    return [problem["code"] for problem in json.loads(output)["problems"]]


def group_at(folder):
    return read_identity(DiskStore(folder), folder).group


def test_the_archivers_own_user_learns_that_it_is_silent_and_is_never_refused(site, run_as, monkeypatch):
    create(site.native, "silent")
    user = site.user("read topic silent", "read group quorumlog-archive-*")
    assert run_as(user, "run", "silent", "--until-idle")[0] == 0
    assert run_as(user, "status")[0] == 0
    assert [one.api for one in site.rpc("Status", "admin").refusals if one.user == user] == []

    monkeypatch.setattr(archives, "_FINISHED_SILENCE_SECONDS_MAX", 0)
    code, output = run_as(user, "status", "--output", "json")
    assert (code, codes(output)) == (1, ["ARCHIVE_STALLED"])


@pytest.mark.sweep(quick=0)
def test_only_the_named_topics_are_judged(site, run_as):
    create(site.native, "sound", "stuck")
    assert run_as("admin", "run", "sound", "stuck", "--until-idle")[0] == 0
    lose_a_record(site.native, "stuck")
    assert run_as("admin", "run", "sound", "stuck", "--until-idle")[0] == 1
    assert run_as("admin", "status", "sound")[0] == 0
    assert "ARCHIVE_STALLED" in codes(run_as("admin", "status", "stuck", "--output", "json")[1])


def test_an_archiver_that_falls_behind_is_a_problem(site, run_as, tmp_path):
    create(site.native, "busy")
    assert run_as("admin", "run", "busy", "--until-idle")[0] == 0
    commit = {"partition": {"topic": "busy"}, "metadata": archives.Report(archives.BEHIND, "").to_metadata()}
    site.rpc("CommitOffsets", "admin", group=group_at(tmp_path / "lake"), offsets=[commit])
    assert codes(run_as("admin", "status", "--output", "json")[1]) == ["ARCHIVE_BEHIND"]


def test_without_reports_it_shows_the_lag_and_vouches_only_for_the_files(site, run_as, tmp_path):
    def check(user):
        code, output = run_as(user, "status")
        assert code == 0
        assert "unknown whether an archiver runs" in output
        assert "lag is unknown" not in output
        assert "no problems" not in output.splitlines()

    create(site.native, "unreported")
    assert run_as("admin", "run", "unreported", "--until-idle")[0] == 0
    check(site.user("read topic unreported"))  # who may not ask for them
    site.native.groups.delete(group_at(tmp_path / "lake"))
    check("admin")


def test_a_topic_that_no_archiver_reports_on_is_named(site, run_as, tmp_path):
    create(site.native, "resumed", "forgotten")
    assert run_as("admin", "run", "resumed", "forgotten", "--until-idle")[0] == 0
    site.native.groups.delete(group_at(tmp_path / "lake"))
    assert run_as("admin", "run", "resumed", "--until-idle")[0] == 0
    (warning,) = json.loads(run_as("admin", "status", "--output", "json")[1])["warnings"]
    assert "forgotten" in warning
    assert "resumed" not in warning


@pytest.mark.sweep(quick=0)
def test_a_failure_at_a_later_topic_does_not_disown_the_lag_that_is_shown(site, run_as):
    create(site.native, "open", "secret")
    assert run_as("admin", "run", "open", "secret", "--until-idle")[0] == 0
    _, output = run_as(site.user("read topic open"), "status", "open", "secret")
    assert "the lag of the other topics is unknown" in output
