"""Test the ``waypost rollout`` commands."""

import itertools
import signal

import pytest

from tests.support.processes import Cli, Result
from waypost._client.blocking import BlockingRegistry

_numbers = itertools.count()


@pytest.fixture
def name(registry: BlockingRegistry) -> str:
    """Register a new service with three instances of version 1, and one each of 2 and 3."""
    name = f"rolled-{next(_numbers)}"
    for at, version in enumerate("11123"):
        registry.register(name, id=f"i{at}", host="127.1.0.1", port=9, version=version)
    return name


def start(cli: Cli, server: str, name: str, *more: str) -> Result:
    return cli.run("rollout", name, "--to", "3", "--no-wait", *more, server=server)


def test_old_versions_keep_their_proportions(cli: Cli, server: str, name: str) -> None:
    assert start(cli, server, name, "--steps", "20,100").json["shares"] == {
        "1": 60,
        "2": 20,
        "3": 20,
    }


def test_abort_restores_the_split(cli: Cli, server: str, name: str) -> None:
    cli.run("split", name, "1=40", "2=60", "--allow-pinning", server=server)
    start(cli, server, name)

    assert cli.run("split", name, "3=100", server=server).code == 4
    assert cli.run("rollout", "abort", name, server=server).code == 0

    status = cli.run("rollout", "status", name, server=server)
    assert (status.code, status.json["shares"]) == (5, {"1": 40, "2": 60, "3": 0})
    assert '"allows_pinning":true' in cli.run("split", name, server=server).out


def test_every_action_may_be_repeated(cli: Cli, server: str, name: str) -> None:
    first = start(cli, server, name).json
    assert start(cli, server, name).json["started_ms"] == first["started_ms"]

    for action, state in ("pause", "paused"), ("resume", "running"), ("abort", "aborted"):
        for _ in range(2):
            assert cli.run("rollout", action, name, server=server).json["state"] == state

    assert cli.run("rollout", "resume", name, server=server).code == 4
    assert start(cli, server, name).json["started_ms"] > first["started_ms"]


def test_only_one_rollout_runs_at_a_time(cli: Cli, server: str, name: str) -> None:
    start(cli, server, name)

    other = start(cli, server, name, "--to", "2")

    assert (other.code, "already in progress" in other.err) == (4, True)


@pytest.mark.parametrize("steps", ["100", "0,50", "10,10", "50,10", "10,101", "nan", "", "a"])
def test_invalid_steps_are_rejected(cli: Cli, server: str, name: str, steps: str) -> None:
    assert start(cli, server, name, "--steps", steps).code == 64


def test_unknown_version_is_reported_with_the_registered_ones(
    cli: Cli, server: str, name: str
) -> None:
    misspelled = start(cli, server, name, "--to", "v3")
    cli.run("rollout", "abort", name, server=server)

    assert (misspelled.code, "versions are '1', '2', '3'" in misspelled.err) == (0, True)
    assert start(cli, server, name).err == ""


def test_action_after_the_service_shows_the_right_order(cli: Cli, server: str) -> None:
    result = cli.run("rollout", "orders", "abort", server=server)

    assert (result.code, "'waypost rollout abort orders'" in result.err) == (64, True)


def test_rollout_needs_an_old_version(cli: Cli, server: str) -> None:
    result = start(cli, server, "absent")

    assert (result.code, "nothing to compare" in result.err) == (4, True)
    assert cli.run("rollout", "status", "absent", server=server).code == 1


def test_current_version_does_not_report_the_rollout_of_another(
    cli: Cli, server: str, name: str
) -> None:
    cli.run("split", name, "1=100", server=server)
    start(cli, server, name)
    cli.run("rollout", "abort", name, server=server)

    result = start(cli, server, name, "--to", "1")

    assert (result.code, "nothing to compare" in result.err) == (4, True)


def test_follower_reports_an_abort_with_its_exit_code(cli: Cli, server: str, name: str) -> None:
    with cli.start("rollout", name, "--to", "4", server=server) as follower:
        follower.wait_for_stdout("4 has no healthy instance")
        cli.run("rollout", "abort", name, server=server)

        result = follower.wait()

    assert (result.code, "An operator aborted" in result.err) == (5, True)


def test_rollout_outlives_its_command(cli: Cli, server: str, name: str) -> None:
    with cli.start("rollout", name, "--to", "3", server=server) as follower:
        follower.read_json()
        follower.send_signal(signal.SIGINT)
        assert "The rollout continues" in follower.wait().err

    shown = cli.show("rollout", "status", name, server=server)

    assert (shown.code, "running" in shown.out, "[1%]" in shown.out) == (0, True, True)
