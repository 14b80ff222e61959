"""Runs each scenario of ``scenarios.py`` in a network of its own."""

from pathlib import Path

import pytest

from tests.interop.proxy import scenarios
from tests.support.namespaces import run_in_namespace

pytestmark = pytest.mark.timeout(900)


def run(scenario: str, directory: Path) -> None:
    result = run_in_namespace(scenarios.__name__, directory, scenario)
    print(result.out)
    assert result.code == 0


def test_restarts_a_split_and_a_new_port_lose_no_call(tmp_path: Path) -> None:
    run("deploys", tmp_path)


def test_running_and_new_callers_work_without_the_registry(tmp_path: Path) -> None:
    run("outage", tmp_path)


def test_faulty_canary_is_rejected(tmp_path: Path) -> None:
    run("faulty_canary", tmp_path)


def test_hung_canary_is_rejected_when_callers_time_out(tmp_path: Path) -> None:
    run("hung_canary", tmp_path)


def test_hung_replica_is_ejected_when_callers_time_out(tmp_path: Path) -> None:
    run("hung_replica", tmp_path)
