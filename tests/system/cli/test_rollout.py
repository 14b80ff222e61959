"""Test the ``waypost rollout`` commands."""

import itertools
import signal

import msgspec
import pytest

from tests.support.processes import Cli, Result
from waypost import RolloutPlan
from waypost._client.blocking import BlockingRegistry

_numbers = itertools.count()
PATIENT = "--stall-timeout", "1h"
"""The options for a rollout that does not end by itself, although nothing reports traffic."""


@pytest.fixture
def name(registry: BlockingRegistry) -> str:
    """Register a new service with three instances of version 1, and one each of 2 and 3."""
    name = f"rolled-{next(_numbers)}"
    for at, version in enumerate("11123"):
        registry.register(name, id=f"i{at}", host="127.1.0.1", port=9, version=version)
    return name


def start(cli: Cli, server: str, name: str, *more: str) -> Result:
    return cli.run("rollout", name, "--to", "3", "--no-wait", *PATIENT, *more, server=server)


def test_old_versions_keep_their_proportions(cli: Cli, server: str, name: str) -> None:
    assert start(cli, server, name, "--steps", "20,100").json["shares"] == {
        "1": 60,
        "2": 20,
        "3": 20,
    }


def test_abort_restores_the_split(cli: Cli, server: str, name: str) -> None:
    cli.run("split", name, "1=40", "2=60", server=server)
    start(cli, server, name)

    assert cli.run("split", name, "3=100", server=server).code == 4
    assert cli.run("rollout", "abort", name, server=server).code == 0

    status = cli.run("rollout", "status", name, server=server)
    assert (status.code, status.json["shares"]) == (5, {"1": 40, "2": 60, "3": 0})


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


def test_options_become_the_plan(cli: Cli, server: str, name: str) -> None:
    options = (
        "--hold 3s --instances 2 --max-error-increase 2% --max-slowdown 1.5x --warm-up 1m "
        "--deadline 2h --on-failure pause --witness ann --witness @ci"
    )
    expected = {
        "hold_ms": 3_000,
        "instances": 2,
        "max_error_increase": 2,
        "max_slowdown": 1.5,
        "warm_up_ms": 60_000,
        "stall_timeout_ms": 3_600_000,
        "deadline_ms": 7_200_000,
        "on_failure": "pause",
        "witnesses": ["ann", "@ci"],
    }

    started = start(cli, server, name, *options.split())

    assert {key: started.json[key] for key in expected} == expected
    assert "No calls from the witness 'ann' or '@ci'" in started.err


def test_defaults_are_those_of_the_plan(cli: Cli, server: str, name: str) -> None:
    started = cli.run("rollout", name, "--to", "3", "--no-wait", server=server)

    assert msgspec.convert(started.json, RolloutPlan) == RolloutPlan()


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("--hold", "31d"),
        ("--instances", "2000000"),
        ("--max-error-increase", "0%"),
        ("--max-error-increase", "nan"),
        ("--max-slowdown", "0.5x"),
        ("--max-slowdown", "50%"),
        ("--warm-up", "31d"),
        ("--stall-timeout", "0"),
        ("--deadline", "0"),
        ("--deadline", "1m"),
        ("--witness", ""),
        ("--to", ""),
    ],
)
def test_invalid_value_names_its_option(
    cli: Cli, server: str, name: str, option: str, value: str
) -> None:
    result = start(cli, server, name, option, value)

    assert (result.code, f"Invalid value for '{option}'" in result.err) == (64, True), result


def test_webhook_from_the_environment_stays_secret(cli: Cli, server: str, name: str) -> None:
    env = {"WAYPOST_NOTIFY_URL": "http://127.1.0.1:9/hooks/secret?key=secret"}

    started = cli.spawn("rollout", name, "--to", "3", "--no-wait", server=server, env=env)

    assert started.json["notify_url"] == "http://127.1.0.1:9/..."
    assert "secret" not in started.err + cli.run("rollout", "list", server=server).out


def test_start_says_how_many_instances_are_needed(cli: Cli, server: str, name: str) -> None:
    started = start(cli, server, name, "--steps", "50,100")
    shown = cli.show("rollout", "status", name, server=server).out

    assert (started.json["instances_needed"], started.json["shares"]["3"]) == (2, 0)
    assert "needs 2 healthy instances" in started.err
    assert "[not begun] > 50% > 100% (held at 95%)" in shown
    assert "[not begun] > 50%" in cli.show("rollout", "abort", name, server=server).out


def test_list_begins_with_the_active_rollouts(
    cli: Cli, server: str, name: str, registry: BlockingRegistry
) -> None:
    later = f"{name}-b"
    registry.register(later, host="127.1.0.1", port=9, version="1")
    registry.split(f"{name}-c", {"1": 100})
    for each in name, later:
        start(cli, server, each)
    registry.abort_rollout(name)

    listed = cli.run("rollout", "list", server=server).json["rollouts"]

    own = [(each["service"], each["state"]) for each in listed if each["service"].startswith(name)]
    assert own == [(later, "running"), (name, "aborted")]
    assert "not begun" in cli.show("rollout", "list", server=server).out


def test_follower_warns_once_and_waits_through_a_pause(cli: Cli, server: str, name: str) -> None:
    options = "--witness", "ann", *PATIENT
    with cli.start("rollout", name, "--to", "3", *options, server=server) as follower:
        follower.wait_for_stderr("No consumer or provider reports traffic")
        cli.run("rollout", "pause", name, server=server)
        follower.wait_for_stderr("Otherwise it is rolled back in")
        cli.run("rollout", "abort", name, server=server)

        result = follower.wait()

    assert (result.code, result.err.count("No consumer or provider reports")) == (5, 1)


def test_follower_exits_at_a_pause_without_a_deadline(cli: Cli, server: str, name: str) -> None:
    options = "--on-failure", "pause", "--stall-timeout", "1s"

    result = cli.run("rollout", name, "--to", "4", *options, server=server)

    assert (result.code, f"'waypost rollout resume {name}'" in result.err) == (6, True)


def test_abort_warns_of_a_shrunken_old_version(
    cli: Cli, server: str, name: str, registry: BlockingRegistry
) -> None:
    start(cli, server, name)
    registry.deregister(name, "i0")

    assert "has shrunk from 4 to 3" in cli.run("rollout", "abort", name, server=server).err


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
    with cli.start("rollout", name, "--to", "4", *PATIENT, server=server) as follower:
        follower.wait_for_stdout("4 has no healthy instance")
        cli.run("rollout", "abort", name, server=server)

        result = follower.wait()

    assert (result.code, "An operator aborted" in result.err) == (5, True)


def test_rollout_outlives_its_command(cli: Cli, server: str, name: str) -> None:
    with cli.start("rollout", name, "--to", "3", *PATIENT, server=server) as follower:
        follower.read_json()
        follower.send_signal(signal.SIGINT)
        assert "The rollout continues" in follower.wait().err

    shown = cli.show("rollout", "status", name, server=server)

    assert (shown.code, "running" in shown.out, "[1%]" in shown.out) == (0, True, True)
