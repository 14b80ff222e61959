"""Every health signal reports each failure in the runbook, and clears after the repair."""

import json
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.support.browser import chromium
from tests.support.paths import ROOT
from tests.support.processes import NodeProcess
from tests.support.waiting import poll_until
from tests.system.operations.failures import FAILURES, NEEDS, Lab
from waypost._base.protocol.problems import KINDS

RULES = ROOT / "deploy/alerts.yml"
ALERTS = re.findall(r"alert: (\w+)", RULES.read_text())
SIDE_EFFECTS = {"MemberBehind": {"ComponentDown"}, "LeasesExpiring": {"ServiceDegraded"}}
SIDE_EFFECTS |= {"AddressTaken": {"ServiceDegraded"}}
"""Problems that a scenario also causes if it lasts long, as it may on a busy machine."""
WITH_OWN_METRIC = {"ServiceDown", "ServiceDegraded", "CallsFailing", "AgentDown"}
WITH_OWN_METRIC |= {"WorkerDown", "WorkerDegraded", "JobFailed", "JobOverdue"}
"""The kinds whose alerts do not select a metric by its label ``kind``."""
NOT_ABOUT_THE_CLUSTER = {
    "JobMissed",
    "MountLost",
    *WITH_OWN_METRIC,
    "LoginFailing",
    "MtlsUnconfirmed",
    "MtlsNotEnforced",
}
"""The errors that the web console shows without its banner."""
RATINGS = {"critical": "bad", "error": "bad", "warning": "poor"}


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with chromium() as page:
        yield page


def scrape(lab: Lab) -> dict[str, str]:
    series: dict[str, str] = {}
    for node in lab.nodes:
        text = lab.request(node, "GET", "/metrics").text + "up 1" if node.is_running else "up 0"
        for name, labels, value in re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", text, re.MULTILINE):
            series[f'{name}{{job="waypost",instance="{node.name}",{labels}}}'] = value
    return series


def fire_exactly(
    values: dict[str, str], folder: Path, kinds: Iterable[str], ignored: Iterable[str] = ()
) -> bool:
    """Return True if exactly these alerts fire when the metrics last for two days."""
    series = [{"series": name, "values": f"{value}x50"} for name, value in values.items()]
    labels = f'alertstate="firing",alertname!~"Waypost({"|".join(ignored)})"'
    firing = {
        "expr": f"group by (alertname) (ALERTS{{{labels}}})",
        "eval_time": "48h",
        "exp_samples": [{"labels": f'{{alertname="Waypost{k}"}}', "value": 1} for k in kinds],
    }
    test = {"interval": "1h", "input_series": series, "promql_expr_test": [firing]}
    (path := folder / "test.yml").write_text(
        json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "1h", "tests": [test]})
    )
    return subprocess.run(["promtool", "test", "rules", path], check=False).returncode == 0


def alerts_are(lab: Lab, ignored: set[str], *kinds: str) -> Callable[[], bool]:
    return lambda: fire_exactly(scrape(lab), lab.folder, kinds, ignored)


def require_red(lab: Lab, node: NodeProcess, kind: str, severity: str) -> None:
    code, status = lab.run(node, "status", "--json")
    assert (kind, severity) in {(each["kind"], each["severity"]) for each in status["problems"]}
    assert code == (0 if severity == "warning" else 5)

    code, doctor = lab.run(node, "doctor", "--json")
    ratings = {each["state"] for each in doctor["findings"] if f"Waypost{kind} " in each["remedy"]}
    assert ratings == {RATINGS[severity]}
    assert code == 5 or severity == "warning"

    assert lab.request(node, "GET", "/readyz").status_code == (
        503 if severity == "critical" else 200
    )
    poll_until(lambda: f"WARNING waypost.server: {kind}: " in node.log.read_text())


def marks_of(kind: str) -> list[pytest.MarkDecorator]:
    needs = [pytest.mark.needs(NEEDS[kind])] if kind in NEEDS else []
    return [*needs, pytest.mark.prove] if kind == "ClockSkew" else needs


@pytest.mark.parametrize("kind", [pytest.param(each, marks=marks_of(each)) for each in KINDS])
def test_failure_turns_every_signal_red_until_it_is_repaired(
    kind: str, lab: Lab, page: Page
) -> None:
    severity, scenario = FAILURES[kind]
    steps = scenario(lab)
    incidental = {"SlowDisk"} - {kind}  # The other tests share the disk.
    shown = page.locator(f"main [data-kind={kind}]").first

    node = next(steps)
    poll_until(lambda: kind in lab.problems(node))
    require_red(lab, node, kind, severity)
    poll_until(alerts_are(lab, incidental | SIDE_EFFECTS.get(kind, set()), kind))
    page.set_extra_http_headers(lab.headers)
    page.goto(f"http://{node.http}/")
    if severity == "warning" or kind in NOT_ABOUT_THE_CLUSTER:
        expect(shown).to_have_class("verdict warn" if severity == "warning" else "verdict bad")
        expect(page.locator("#alarm")).to_be_empty()
    else:
        expect(page.locator("#alarm strong")).to_have_count(1)
    page.goto("about:blank")

    assert next(steps, None) is None
    poll_until(lambda: all(lab.problems(each) <= incidental for each in lab.nodes))
    poll_until(alerts_are(lab, incidental))
    poll_until(lambda: lab.request(node, "GET", "/readyz").status_code == 200)
    page.goto(f"http://{node.http}/")
    expect(page.locator("main")).to_contain_text("Services down")
    expect(shown).to_have_count(0)
    expect(page.locator("#alarm")).to_be_empty()
    page.goto("about:blank")


def test_each_kind_of_problem_has_an_alert_a_runbook_entry_and_a_test() -> None:
    runbook = (ROOT / "docs/reference/runbook.md").read_text()

    assert [f"Waypost{kind}" for kind in KINDS] == ALERTS
    assert re.findall(r"^## (\w+)", runbook, re.MULTILINE) == ALERTS
    assert re.findall(r"runbook.md#(\w+)", RULES.read_text()) == list(map(str.lower, ALERTS))
    assert set(FAILURES) == set(KINDS)
    assert set(KINDS) - set(re.findall(r'kind=~?"(\w+)', RULES.read_text())) == WITH_OWN_METRIC


def test_harm_to_consumers_raises_an_alert_within_a_minute(tmp_path: Path) -> None:
    signals = {
        "CallsFailing": 'waypost_traffic_calls_failing{job="waypost",service="orders"}',
        "LoginFailing": 'waypost_problems{job="waypost",kind="LoginFailing"}',
        "AgentDown": 'waypost_agents{job="waypost",state="silent"}',
    }
    (evaluation,) = re.findall(r"^ +interval: (\w+)", RULES.read_text(), re.MULTILINE)
    (scraping,) = re.findall(
        r"scrape_interval: (\w+)", (ROOT / "deploy/prometheus.yml").read_text()
    )
    firing = {
        "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "45s",  # The next evaluation may add 15 s, if it is not aligned with a scrape.
        "exp_samples": [{"labels": f'{{alertname="Waypost{k}"}}', "value": 1} for k in signals],
    }
    series = [{"series": name, "values": "0 1x9"} for name in signals.values()]
    test = {"interval": scraping, "input_series": series, "promql_expr_test": [firing]}
    (path := tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(RULES)], "evaluation_interval": evaluation, "tests": [test]})
    )

    subprocess.run(["promtool", "test", "rules", path], check=True)


@pytest.mark.parametrize(
    ("state", "expected"),
    [("down", ["ServiceDown"]), ("degraded", ["ServiceDegraded"]), ("registered", [])],
)
def test_state_of_a_service_raises_its_alert(
    state: str, expected: list[str], tmp_path: Path
) -> None:
    labels = 'job="waypost",service="orders"'
    series = {
        f'waypost_service_state{{{labels},instance="a",state="{state}"}}': 1,
        # A node that is cut off has an outdated state.
        f'waypost_service_state{{{labels},instance="c",state="down"}}': 1,
        'waypost_hears_majority{job="waypost",instance="c"}': 0,
    }

    assert fire_exactly({name: str(value) for name, value in series.items()}, tmp_path, expected)


@pytest.mark.parametrize(
    ("state", "expected"),
    [("degraded", ["ReplicaMissing"]), ("down", ["ReplicaMissing", "ServiceDown", "WorkerDown"])],
)
def test_lost_machine_silences_only_warnings(
    state: str, expected: list[str], tmp_path: Path
) -> None:
    node = 'job="waypost",instance="a"'
    names = (
        f'waypost_problems{{{node},kind="ReplicaMissing"}}',
        f'waypost_service_state{{{node},service="api",state="{state}"}}',
        f'waypost_program_state{{{node},program="mail",state="{state}"}}',
        f'waypost_degraded_by_machine{{{node},service="api"}}',
        f'waypost_degraded_by_machine{{{node},service="mail"}}',
    )

    assert fire_exactly(dict.fromkeys(names, "1"), tmp_path, expected)


@pytest.mark.parametrize(
    ("kind", "metric", "first", "second"),
    [
        ("ServiceDegraded", 'waypost_service_state{service="a"', "degraded", "down"),
        ("WorkerDegraded", 'waypost_program_state{program="a"', "degraded", "down"),
        ("JobFailed", 'waypost_program_state{program="a"', "failed", "overdue"),
    ],
)
def test_alert_lasts_while_its_cause_changes(
    kind: str, metric: str, first: str, second: str, tmp_path: Path
) -> None:
    inputs = [
        {"series": f'{metric},job="waypost",state="{state}"}}', "values": values}
        for state, values in ((first, "1x9 stale"), (second, "_x10 1x9 stale"))
    ]
    checks = [
        {
            "expr": f'count(ALERTS{{alertname="Waypost{kind}",alertstate="firing"}}) or vector(0)',
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": "{}", "value": count}],
        }
        for minute, count in ((9, 1), (11, 1), (19, 1), (21, 0))
    ]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    (path := tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "15s", "tests": [test]})
    )

    subprocess.run(["promtool", "test", "rules", path], check=True)


def test_rollout_alerts_fire_once_for_all_nodes_and_end(tmp_path: Path) -> None:
    series = {'waypost_hears_majority{job="waypost",instance="c"}': "0x30"}
    kinds = ["RolloutRolledBack", "RolloutPaused", "RolloutStuck", "InstancesUnused"]
    for node in "abc":
        # The node that is cut off never learns that the problems have ended.
        values = "1x30" if node == "c" else "1x5 stale"
        for kind in kinds:
            labels = f'job="waypost",instance="{node}",service="{kind}",kind="{kind}"'
            series[f"waypost_rollout_problem{{{labels}}}"] = values
    expected: dict[int, list[str]] = {120: kinds, 420: []}
    checks = [
        {
            "expr": 'count by (service) (ALERTS{alertstate="firing"})',
            "eval_time": f"{time_s}s",
            "exp_samples": [{"labels": f'{{service="{each}"}}', "value": 1} for each in services],
        }
        for time_s, services in expected.items()
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    (path := tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "15s", "tests": [test]})
    )

    subprocess.run(["promtool", "test", "rules", path], check=True)


def test_every_metric_of_the_dashboard_is_exported(lab: Lab) -> None:
    leader, *_ = lab.cluster("--backup-dir", str(lab.folder / "backups"))
    lab.register(leader, "orders", version="1")
    (path := lab.folder / "waypost.toml").write_text("[services.orders]")
    assert lab.run(leader, "apply", str(path))[0] == 0
    lab.request(leader, "PUT", "/api/v1/rollouts/orders", json={"version": "2"})
    lab.keep_calling(leader.address, "orders", lambda: True)
    lab.keep_calling(leader.address, "unknown", lambda: False)
    used = re.findall(r"\b(?:waypost|process)_\w+", (ROOT / "deploy/grafana.json").read_text())

    poll_until(lambda: set(used) <= {name.partition("{")[0] for name in scrape(lab)})


def test_prometheus_can_read_every_query_of_the_dashboard(tmp_path: Path) -> None:
    panels = json.loads((ROOT / "deploy/grafana.json").read_text())["panels"]
    rules = [
        {"record": f"panel{each['id']}", "expr": each["targets"][0]["expr"]} for each in panels
    ]
    (path := tmp_path / "rules.yml").write_text(
        json.dumps({"groups": [{"name": "all", "rules": rules}]})
    )

    subprocess.run(["promtool", "check", "rules", path], check=True)
    subprocess.run(
        ["promtool", "check", "config", "--syntax-only", ROOT / "deploy/prometheus.yml"], check=True
    )
