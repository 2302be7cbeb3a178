"""Other spellings of cron rules and time zones."""

from datetime import UTC, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog import InvalidRequest
from quorumlog.common.cron import find_misleading, remarks_on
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
        ("{} * * * *", {"*/90": "0", "*/061": "0", "5/90": "5", "10-20/90": "10"}),
        ("{} * * * * *", {"*/90": "0"}),
        ("0 {} * * *", {"*/36": "0", "9-17/25": "9"}),
        ("0 0 {} * *", {"1/45": "1", "*/32": "1"}),
        ("0 0 1 {} *", {"*/13": "JAN", "mar/18": "mar"}),
        ("0 0 * * {}", {"*/14": "SUN", "MON/14": "MON"}),
    ],
)
def test_a_step_beyond_its_field_is_refused_with_the_time_that_it_matches(rule, same):
    for step, only in same.items():
        assert f" {only} " in find_misleading(rule.format(step)).hint
        assert runs(rule.format(only), 6) == runs(rule.format(step), 6)


@pytest.mark.parametrize("rule", ["0 22-2/50 * * *", "0 0 L/2 * *", "1,*/70 * * * *"])
def test_other_steps_without_effect_are_refused(rule):
    assert find_misleading(rule)


@pytest.mark.parametrize(
    ("rule", "remarks"),
    [
        ("*/60 */24 */1 */12 *", 0),
        ("5/25 9-17/12 * * 1-5/2", 0),
        ("0 0 */2 * *", 0),
        ("0 0 1-7 * */7", 0),
        ("*/45 * * * *", 1),
        ("0 */5 1,15 * FRI", 2),
    ],
)
def test_an_ordinary_crontab_line_is_kept(rule, remarks):
    assert standard_rule(rule) == rule
    assert find_misleading(rule) is None
    assert len(remarks_on(rule)) == remarks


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
    (advice,) = remarks_on(rule) or [find_misleading(rule).hint]
    assert repr(meant) in advice
    assert runs(standard_rule(meant), 1)


@given(st.lists(st.text("0159*/-,?SUN²", min_size=1, max_size=7), min_size=4, max_size=7))
def test_rewriting_any_rule_again_changes_nothing(fields):
    rule = standard_rule(" ".join(fields))
    find_misleading(" ".join(fields))
    remarks_on(" ".join(fields))
    assert standard_rule(rule) == rule


def test_zones_can_be_objects():
    assert [zone_name(ZoneInfo("Europe/Berlin")), zone_name(UTC)] == ["Europe/Berlin", "UTC"]
    with pytest.raises(InvalidRequest):
        zone_name(timezone(timedelta(hours=2)))
