"""Other spellings of cron rules and time zones."""

from datetime import UTC, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog import InvalidRequest
from quorumlog.core.cron import standard_rule, zone_name
from quorumlog.node.scheduling.cron import next_run_ms
from quorumlog.proto import client_pb2 as pb

RULES = {
    "0 9 ? * sat-sun": "0 9 * * SAT,SUN",
    "0 0 22-02/2 1 NOV-2 ?": "0 0 22,0,2 1 NOV,DEC,JAN,FEB *",
    "0  9 * * SUN-TUE,5-7": "0 9 * * SUN-TUE,5-7",
    "@every 5m": "*/5 * * * *",
    "@every 10s": "*/10 * * * * *",
    "@every 120m": "0 */2 * * *",
    "@every 24h": "0 0 * * *",
    "@daily": "@daily",
}


@pytest.mark.parametrize("rule", RULES)
def test_rules_become_what_nodes_accept(rule):
    assert standard_rule(rule) == RULES[rule]
    assert next_run_ms(pb.Schedule(cron=RULES[rule]), 0) > 0


@pytest.mark.parametrize("interval", ["90m", "7s", "2d", "0", "500ms", "inf", "often", ""])
def test_an_interval_that_cron_cannot_keep_is_refused(interval):
    with pytest.raises(InvalidRequest):
        standard_rule(f"@every {interval}")


def runs(rule, count):
    times = [0]
    for _ in range(count):
        times.append(next_run_ms(pb.Schedule(cron=rule), times[-1]))
    return times[1:]


@pytest.mark.parametrize(
    ("rule", "same"),
    [
        ("{} * * * *", {"*/90": "0", "*/045": "0,45", "5/25": "5,30,55", "0-59/45": "0,45", "10-20/30": "10"}),
        ("{} * * * * *", {"*/45": "0,45"}),
        ("0 {} * * *", {"*/36": "0", "*/7": "0,7,14,21", "9-17/12": "9"}),
        ("0 0 {} * *", {"1/45": "1", "*/14": "1,15,29", "1-31/31": "1"}),
        ("0 0 1 {} *", {"*/5": "JAN,JUN,NOV", "mar/18": "MAR"}),
        ("0 0 * * {}", {"*/2": "SUN,TUE,THU,SAT", "0-7/4": "SUN,THU", "MON/14": "MON"}),
    ],
)
def test_a_step_that_is_no_interval_is_refused_with_the_times_that_it_matches(rule, same):
    for step, listed in same.items():
        with pytest.raises(InvalidRequest, match=f" {listed} "):
            standard_rule(rule.format(step))
        assert runs(standard_rule(rule.format(listed)), 6) == runs(rule.format(step), 6)


@pytest.mark.parametrize("rule", ["0 22-2/5 * * *", "0 0 L/2 * *", "0 0 13 * FRI", "1,*/7 * * * *"])
def test_other_misleading_rules_are_refused(rule):
    with pytest.raises(InvalidRequest):
        standard_rule(rule)


@pytest.mark.parametrize(
    "rule", ["*/60 */24 */1 */12 *", "5/15 9-17/3 * * 1-5/2", "30 1-22/3 1-31/2 * *", "0 0 1-7 * */7"]
)
def test_a_step_that_does_what_it_says_is_kept(rule):
    assert standard_rule(rule) == rule


@pytest.mark.parametrize(
    ("rule", "meant"),
    [
        ("0 6 1-7 * MON", "0 6 * * MON#1"),
        ("0 6 1-7,15-21 * 6-7", "0 6 * * SAT#1,SUN#1,SAT#3,SUN#3"),
        ("0 0 6 ? * 2-6", "0 0 6 * * MON-FRI"),
        ("0 0 6 ? * 6#3", "0 0 6 * * FRI#3"),
        ("0 0 6 ? * 6L", "0 0 6 * * 5L"),
    ],
)
def test_a_rule_of_another_dialect_gets_the_form_that_was_meant(rule, meant):
    with pytest.raises(InvalidRequest) as refused:
        standard_rule(rule)
    assert repr(meant) in refused.value.hint
    assert runs(standard_rule(meant), 1)


@given(st.lists(st.text("0159*/-,?SUN²", min_size=1, max_size=7), min_size=4, max_size=7))
def test_rewriting_any_rule_again_changes_nothing(fields):
    try:
        rule = standard_rule(" ".join(fields))
    except InvalidRequest:
        return
    assert standard_rule(rule) == rule


def test_zones_can_be_objects():
    assert [zone_name(ZoneInfo("Europe/Berlin")), zone_name(UTC)] == ["Europe/Berlin", "UTC"]
    with pytest.raises(InvalidRequest):
        zone_name(timezone(timedelta(hours=2)))
