"""What doctor says about groups of Kafka clients."""

import shlex

from quorumlog.cli.commands.doctor import report, report_json
from quorumlog.common.findings.archives import GROUP_PREFIX
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import TopicPartition
from quorumlog.tools.diagnosis.backlogs import seconds_to_judge
from quorumlog.tools.diagnosis.consumers import GroupProgress
from quorumlog.tools.diagnosis.findings import diagnoses_of
from quorumlog.tools.diagnosis.history import History
from quorumlog.tools.diagnosis.sample import Sample
from tests.cli.command_line import healthy

NAME = "it's; $(odd)"


def lagging(at, *members, name=NAME):
    return Sample(at, healthy(), {}, {name: GroupProgress(members, {}, {TopicPartition("orders", 0): 9})})


def test_a_kafka_consumer_is_not_stuck_between_two_automatic_commits():
    member = pb.GroupMember(kafka=True, owned=[{"topic": "orders"}])
    first = lagging(0, member)
    assert diagnoses_of(first, lagging(5, member)) == []
    (stuck,) = diagnoses_of(first, lagging(seconds_to_judge(first), member))
    assert "nothing was committed" in stuck.message


def test_the_time_of_a_hung_member_grows_until_it_commits():
    member = pb.GroupMember(member_id="m", owned=[{"topic": "orders"}])
    history = History()

    def messages(sample):
        return [one.message for one in history.add(sample)[1]]

    for at in range(0, 100, 5):
        found = messages(lagging(at, member))
    assert " 1 minute 35 seconds " in found[0]
    history.restart()  # nobody has watched for a while
    messages(lagging(3600, member))
    assert " 1 hour " in messages(lagging(3605, member))[0]
    for at in range(3610, 3660, 5):
        sample = lagging(at, member)
        sample.groups[NAME].offsets[TopicPartition("orders", 0)] = 1
        found = messages(sample)
    assert " 45 seconds " in found[0]


def test_a_first_look_knows_the_age_of_a_hung_members_commit():
    member = pb.GroupMember(owned=[{"topic": "orders"}], commit_age_ms=7_200_000)
    (stuck,) = diagnoses_of(lagging(0, member), lagging(3, member))
    assert " 2 hours " in stuck.message


def test_the_time_in_which_a_member_had_nothing_to_read_does_not_count():
    member = pb.GroupMember(owned=[{"topic": "orders"}], commit_age_ms=7_200_000)
    history = History()
    idle = lagging(0, member)
    idle.groups[NAME].lags.clear()
    history.add(idle)
    history.add(lagging(5, member))
    _, (stuck,) = history.add(lagging(40, member))
    assert " 40 seconds " in stuck.message


def test_an_archiver_may_lag_between_two_files():
    name = f"{GROUP_PREFIX}lake"
    for members in (), (pb.GroupMember(owned=[{"topic": "orders"}]),):
        assert diagnoses_of(lagging(0, *members, name=name), lagging(10, *members, name=name)) == []


def test_a_suggested_command_quotes_the_group_name():
    (abandoned,) = diagnoses_of(lagging(0), lagging(0))
    assert shlex.split(abandoned.fix)[-2:] == ["delete", NAME]


def test_unchecked_groups_and_a_node_that_catches_up_are_not_called_healthy():
    sample = Sample(0, found := healthy(), {}, {})
    found.coordinated.listed.add("slow")
    found.answers["host-2:7070"].catching_up = True
    assert {one.subject: one.severity for one in diagnoses_of(sample, sample)} == {
        "node 2": "WARNING",
        "groups": "INFO",
    }


def test_hundreds_of_abandoned_groups_bury_nothing_and_scripts_still_get_each():
    groups = {f"g{lag}": GroupProgress((), {}, {TopicPartition("orders", 0): lag}) for lag in range(1, 301)}
    sample = Sample(0, found := healthy(), {}, groups)
    found.answers["host-2:7070"].refusals.add(host="10.0.0.9", reason="TLS_FAILED", count=50)
    diagnoses = diagnoses_of(sample, sample)

    text = report(found, diagnoses)
    assert len(text.splitlines()) < 15
    assert all(part in text for part in ("group g300:", "297", "10.0.0.9", "WARNING 301"))
    listed = {one["subject"] for one in report_json(found, diagnoses)["findings"] if one["code"] == "GROUP_NO_MEMBERS"}
    assert listed == {f"group {name}" for name in groups}


def test_problems_refusals_and_findings_about_nodes_are_never_folded():
    sample = Sample(0, found := healthy(), {}, {})
    reported = found.answers["host-2:7070"].findings
    for number in range(1, 10):
        reported.add(severity=pb.PROBLEM, code="QUEUE_BLOCKED", subject=f"queue q{number}")
        reported.add(severity=pb.WARNING, code="DISK_SLOW", subject=f"node {number}", node_ids=[number])
        found.answers["host-2:7070"].refusals.add(host=f"10.0.0.{number}", reason="TLS_FAILED", count=1)
    text = report(found, diagnoses_of(sample, sample))
    assert all(f" {one.subject}: " in text for one in reported)
    assert text.count("TLS_FAILED") == 9
