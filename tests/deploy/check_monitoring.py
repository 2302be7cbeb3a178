"""Alerts, runbooks and the dashboard, as far as that takes no nodes."""

import re
from importlib.metadata import entry_points
from itertools import product

import pytest
import yaml

from quorumlog.cli import program
from tests.deploy.queries import ALERTS, DASHBOARD
from tests.deploy.tools import DEPLOY, ROOT, run
from tests.tidy.test_manual import dead_links

pytestmark = pytest.mark.processes

RUNBOOKS = sorted((DEPLOY / "runbooks").glob("*.md"))


@pytest.mark.checks("linted: promtool check", "prometheus/prometheus.yaml", "prometheus/alerts.yaml")
def test_promtool_finds_no_fault() -> None:
    run("promtool", "check", "config", DEPLOY / "prometheus/prometheus.yaml")
    run("promtool", "check", "rules", "--lint-fatal", DEPLOY / "prometheus/alerts.yaml")


@pytest.mark.checks("run: promtool test rules", "prometheus/alerts.yaml", "prometheus/alerts.test.yaml")
def test_every_alert_is_seen_to_fire_and_to_keep_quiet() -> None:
    run("promtool", "test", "rules", path := DEPLOY / "prometheus/alerts.test.yaml")
    cases = [case for test in yaml.safe_load(path.read_text())["tests"] for case in test["alert_rule_test"]]
    seen = {(case["alertname"], bool(case["exp_alerts"])) for case in cases}
    assert seen == set(product((rule["alert"] for rule in ALERTS), (False, True)))


@pytest.mark.checks("linted: its alert, commands and panels exist", "runbooks/*.md")
def test_each_alert_has_a_page_whose_commands_and_panels_exist() -> None:
    pages = {(rule["alert"], ROOT / rule["annotations"]["runbook"]) for rule in ALERTS}
    assert pages == {(page.stem, page) for page in RUNBOOKS}
    verbs = {name: program.load_verb(name) for name in program.VERBS}
    verbs |= {point.name: point.load() for point in entry_points(group=program.GROUP)}
    titles = {one["title"] for one in DASHBOARD["panels"]}
    for page in RUNBOOKS:
        assert set(re.findall(r"(?<!\*)\*(\w[^*]+)\*", page.read_text())) <= titles, page
        for verb, arguments in re.findall(r"`quorumlog (\w+)(.*?)`", page.read_text()):
            verbs[verb](parser := program.Parser())
            assert "run" in parser.parse_args(arguments.split()), page


@pytest.mark.checks("linted: links", "README.md", "runbooks/*.md")
def test_links_lead_to_files_and_headings() -> None:
    assert [(page.name, link) for page in (DEPLOY / "README.md", *RUNBOOKS) for link in dead_links(page)] == []


@pytest.mark.checks("linted: layout, units and variables, not rendered by Grafana", "grafana/dashboard.json")
def test_panels_do_not_overlap_and_show_the_chosen_cluster_with_a_unit() -> None:
    panels = DASHBOARD["panels"]
    places = [[panel["gridPos"][key] for key in "xywh"] for panel in panels]
    cells = [cell for x, y, w, h in places for cell in product(range(x, x + w), range(y, y + h))]
    assert len(cells) == len(set(cells))
    assert max(x for x, _ in cells) < 24
    assert len({panel["id"] for panel in panels}) == len(panels)
    assert [variable["name"] for variable in DASHBOARD["templating"]["list"]] == ["datasource", "job"]
    for panel in (panel for panel in panels if panel["type"] != "row"):
        assert panel["datasource"]["uid"] == "${datasource}", panel["title"]
        assert all((panel["description"], panel["fieldConfig"]["defaults"]["unit"])), panel["title"]
        for target in panel["targets"]:
            assert target["expr"].count("{") == target["expr"].count('{job="$job"'), panel["title"]
