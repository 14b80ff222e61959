"""Test the three ways to secure a cluster on separate machines. See ``machines`` for the steps."""

from pathlib import Path

from tests.system.processes.namespaces import enter


def run_scenario(scenario: str, directory: Path) -> None:
    done = enter("tests.system.security.machines", [scenario, str(directory)])
    print(done.stdout)
    assert done.returncode == 0


def test_the_printed_lines_secure_three_machines_and_no_packet_or_log_tells_a_secret(
    tmp_path: Path,
) -> None:
    run_scenario("by_invites", tmp_path)


def test_one_file_secures_three_machines_twice_although_their_clocks_are_decades_apart(
    tmp_path: Path,
) -> None:
    run_scenario("by_one_file", tmp_path)


def test_a_running_cluster_is_secured_and_old_options_do_not_open_it_again(tmp_path: Path) -> None:
    run_scenario("while_it_runs", tmp_path)


def test_a_command_finds_the_node_of_its_own_network_beside_one_with_the_same_address(
    tmp_path: Path,
) -> None:
    run_scenario("side_by_side", tmp_path)
