"""Other spellings of cron rules and time zones."""

from datetime import UTC, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog import InvalidRequest
from quorumlog.core.cron import remarks_on, standard_rule, zone_name
from quorumlog.node.scheduling.cron import next_run_ms
from quorumlog.proto import client_pb2 as pb

RULES = {
    "0 9 ? * sat-sun": "0 9 * * SAT,SUN",
    "0 0 22-02/2 1 NOV-2 ?": "0 0 22,0,2 1 NOV,DEC,JAN,FEB *",
    "0  9 L * SUN-TUE,5-7": "0 9 L * SUN-TUE,5-7",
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
    assert bool(remarks_on(rule)) == (" L " in rule)


@pytest.mark.parametrize("interval", ["90m", "7s", "2d", "0", "500ms", "inf", "often", ""])
def test_an_interval_that_cron_cannot_keep_is_refused(interval):
    with pytest.raises(InvalidRequest):
        standard_rule(f"@every {interval}")


@pytest.mark.parametrize("rule", ["*/90 * * * *", "0 */36 * * *", "*/45 * * * * *", "0 0 1/45 * *"])
def test_a_misleading_step_keeps_its_meaning_and_gets_a_warning(rule):
    assert standard_rule(rule) == rule
    assert remarks_on(rule)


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
    (remark,) = remarks_on(rule)
    assert repr(meant) in remark
    assert next_run_ms(pb.Schedule(cron=meant), 0) > 0
    assert not remarks_on(meant)


@given(st.lists(st.text("0159*/-,?SUN²", min_size=1, max_size=7), min_size=4, max_size=7))
def test_rewriting_any_rule_again_changes_nothing(fields):
    rule = standard_rule(" ".join(fields))
    remarks_on(" ".join(fields))
    assert standard_rule(rule) == rule


def test_zones_can_be_objects():
    assert [zone_name(ZoneInfo("Europe/Berlin")), zone_name(UTC)] == ["Europe/Berlin", "UTC"]
    with pytest.raises(InvalidRequest):
        zone_name(timezone(timedelta(hours=2)))
