"""Runs each scenario of ``scenarios.py`` and ``mutual_tls.py`` in a network of its own."""

from pathlib import Path
from types import ModuleType

import pytest

from tests.interop.proxy import mutual_tls, scenarios
from tests.support.namespaces import run_in_namespace

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),
]


def run(scenario: str, directory: Path, module: ModuleType = scenarios) -> None:
    result = run_in_namespace(module.__name__, directory, scenario)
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


def test_mutual_tls_is_switched_on_and_off_without_a_failed_call(tmp_path: Path) -> None:
    mutual_tls.grpc_commands(tmp_path)  # The scenario's network cannot download them.
    run("switching", tmp_path, mutual_tls)


def test_switch_loses_no_call_while_processes_pause_and_leaders_die(tmp_path: Path) -> None:
    mutual_tls.grpc_commands(tmp_path)
    run("switching_with_faults", tmp_path, mutual_tls)


def test_mutual_tls_survives_renewals_a_rotation_a_restore_and_an_outage(tmp_path: Path) -> None:
    run("time_passes", tmp_path, mutual_tls)
