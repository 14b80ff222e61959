"""Test the three ways to secure a cluster on separate machines. See ``scenarios`` for the steps."""

from pathlib import Path

from tests.support.namespaces import run_in_namespace


def run_scenario(scenario: str, directory: Path) -> None:
    result = run_in_namespace("tests.system.security.scenarios", scenario, directory)
    assert result.code == 0, result.out


def test_invites_secure_a_cluster_without_leaking_secrets(
    tmp_path: Path,
) -> None:
    run_scenario("by_invites", tmp_path)


def test_secret_file_secures_nodes_with_skewed_clocks(
    tmp_path: Path,
) -> None:
    run_scenario("by_secret_file", tmp_path)


def test_running_cluster_is_secured_and_stays_secured(tmp_path: Path) -> None:
    run_scenario("while_running", tmp_path)


def test_command_finds_the_node_of_its_own_network(
    tmp_path: Path,
) -> None:
    run_scenario("side_by_side", tmp_path)


def test_command_ignores_a_node_that_has_moved_away(tmp_path: Path) -> None:
    run_scenario("after_a_move", tmp_path)
