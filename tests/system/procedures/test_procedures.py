"""Check that the documented procedures work, and that every procedure has a test."""

from pathlib import Path

import pytest

from tests.support.namespaces import run_in_namespace
from tests.support.paths import ROOT
from tests.system.procedures.guides import GUIDES, commands, sections
from tests.system.procedures.procedures import FAILED, SCENARIOS, TESTED

OVERVIEWS = {
    "Change a running cluster",
    "Follow a failing request",
    "Grants",
    "Limits",
    "Problems of a service",
    "Read the state of a service",
    "Upgrade the clients",
    "Use the console and the history",
}
"""The sections that only describe something or refer to other sections."""
ELSEWHERE = {
    "Changes that cut off clients": "tests/unit/server/features/access/test_in_use.py",
    "Cluster versions": "tests/system/upgrades",
    "Configure a node": "tests/system/operations/test_deploy_files.py",
    "Damaged files": "tests/unit/server/cluster/test_damaged_files.py",
    "Find a failing service": "tests/system/console",
    "Find the failing route": "tests/system/cli/test_failing_calls.py",
    "Follow one call": "tests/system/cli/test_failing_calls.py",
    "Get notified in a chat": "tests/system/deployment/systemd/test_notifications.py",
    "Grow a cluster": "tests/system/cluster/test_learners.py",
    "History": "tests/system/docs/test_pages.py",
    "Install Waypost": "tests/dist.py",
    "Keep tokens in files": "tests/system/cli/test_run_token.py",
    "Keys and locks": "tests/system/console/test_keys_and_tokens.py",
    "Know when a service is missing": "tests/unit/server/features/diagnostics/test_missing.py",
    "Log in": "tests/system/console",
    "Loggers": "tests/unit/test_loggers.py",
    "Notice that all nodes are down": "tests/system/cli/test_singletons.py",
    "Read a program's log": "tests/system/deployment/systemd",
    "Revisions after a restore": "tests/compat/consul/unit/test_restores.py",
    "Roll back": "tests/system/processes/test_upgrade.py",
    "Schedule backups": "tests/system/operations/test_deploy_files.py",
    "Let a machine deploy programs": "tests/unit/security/test_machine_tokens.py",
    "Let a service call another one": "tests/system/docs/test_tutorial.py",
    "Scrape your services": "tests/system/docs/test_tutorial.py",
    "Search": "tests/system/console/test_search.py",
    "See what runs where": "tests/system/cli/test_ps.py",
    "Watch workers and jobs": "tests/system/scenarios/test_programs.py",
    "Tokens and audit": "tests/system/console/test_keys_and_tokens.py",
    "Use a reverse proxy": "tests/system/security/test_proxies.py",
    "Where a node stores its data": "tests/system/cli/test_state_folder.py",
}
MARKS = {
    "scripted": pytest.mark.needs("consul"),  # It fills a disk through the key-value store.
    "alerts": pytest.mark.prove,
    "upkeep": pytest.mark.prove,
}


@pytest.mark.outside_gate("Each case costs over 20 s of CPU time.")
@pytest.mark.timeout(400)
@pytest.mark.parametrize("scenario", [pytest.param(n, marks=MARKS.get(n, ())) for n in SCENARIOS])
def test_procedures_work_on_secured_cluster(scenario: str, tmp_path: Path) -> None:
    result = run_in_namespace("tests.system.procedures.procedures", scenario, tmp_path)
    print(result.out)
    if result.code != 0:  # A summary may show only the start of the message.
        pytest.fail(FAILED + result.out.partition(FAILED)[2], pytrace=False)


@pytest.mark.timeout(400)
@pytest.mark.prove
@pytest.mark.parametrize("engine", ["raft", "paxos", "etcd", "switched"])
def test_runbook_recovers_from_a_failed_entry(engine: str, tmp_path: Path) -> None:
    result = run_in_namespace("tests.system.procedures.failed_entry", engine, tmp_path)
    print(result.out)

    assert result.code == 0


def test_every_section_of_the_guides_has_a_test() -> None:
    headings = {heading for page in GUIDES for heading in sections(page)}

    assert headings - TESTED == OVERVIEWS | ELSEWHERE.keys()
    assert not [heading for heading in OVERVIEWS if commands(heading)]
    assert all((ROOT / path).exists() for path in ELSEWHERE.values())
