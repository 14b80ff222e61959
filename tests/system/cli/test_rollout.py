"""Test the ``waypost rollout`` commands."""

import itertools
import signal

import msgspec
import pytest

from tests.support.processes import Cli, Result
from waypost import RolloutPlan
from waypost._client.blocking import BlockingRegistry

_numbers = itertools.count()
PATIENT = "--hold", "1h"
"""The options for a rollout that does not end by itself."""
IMMEDIATE = "--steps", "50", "--hold", "0"
"""The options for a rollout that ends at the node's next decision."""


@pytest.fixture
def name(registry: BlockingRegistry) -> str:
    """Register a new service with three instances of version 1, and one each of 2 and 3."""
    name = f"rolled-{next(_numbers)}"
    for at, version in enumerate("11123"):
        registry.register(name, id=f"i{at}", host="127.1.0.1", port=9, version=version)
    return name


def start(cli: Cli, server: str, name: str, *more: str) -> Result:
    return cli.run("rollout", name, "--to", "3", "--no-wait", *PATIENT, *more, server=server)


def declare(cli: Cli, server: str, name: str, *settings: str) -> None:
    file = cli.directory / f"{name}.toml"
    file.write_text("\n".join([f'[services."{name}".rollout]', *settings]))
    result = cli.run("apply", str(file), server=server)
    assert result.code == 0, result


def test_rollout_replaces_the_split(cli: Cli, server: str, name: str) -> None:
    cli.run("split", name, "1=40", "2=60", server=server)

    started = start(cli, server, name, "--steps", "4")
    assert started.json["shares"] == {"1": 72, "2": 24, "3": 4}
    assert "replaced the split" in started.err
    assert "replaced the split" not in start(cli, server, name, "--steps", "4").err
    assert cli.run("split", name, "3=100", server=server).code == 4
    assert cli.run("rollout", "abort", name, server=server).code == 0

    status = cli.run("rollout", "status", name, server=server)
    assert (status.code, status.json["shares"]) == (5, {"1": 75, "2": 25, "3": 0})


def test_every_action_may_be_repeated(cli: Cli, server: str, name: str) -> None:
    first = start(cli, server, name).json
    assert start(cli, server, name).json["started_ms"] == first["started_ms"]

    for action, state in ("pause", "paused"), ("resume", "running"), ("abort", "aborted"):
        for _ in range(2):
            assert cli.run("rollout", action, name, server=server).json["state"] == state

    assert cli.run("rollout", "resume", name, server=server).code == 4
    assert start(cli, server, name).json["started_ms"] > first["started_ms"]


@pytest.mark.parametrize("before", ["status", "abort"])
def test_promote_accepts_a_canary_or_a_rejected_version(
    cli: Cli, server: str, name: str, before: str
) -> None:
    start(cli, server, name)
    cli.run("rollout", before, name, server=server)

    assert "completed (promoted)" in cli.show("rollout", "promote", name, "3", server=server).out

    status = cli.run("rollout", "status", name, server=server)
    assert (status.code, status.json["shares"]["3"]) == (0, 20)


def test_promote_takes_another_version_only_between_rollouts(
    cli: Cli, server: str, name: str
) -> None:
    assert cli.run("rollout", "promote", name, server=server).code == 1
    assert cli.run("rollout", "promote", name, "4", server=server).json["version"] == "4"
    start(cli, server, name)

    other = cli.run("rollout", "promote", name, "5", server=server)

    assert (other.code, "Version 3 is being rolled out" in other.err) == (4, True)


def test_canary_without_calls_is_not_measured(cli: Cli, server: str, name: str) -> None:
    result = cli.run("rollout", name, "--to", "3", *IMMEDIATE, server=server)

    assert (result.code, "completed (not measured)" in result.err) == (0, True)
    for command in ("rollout", "status"), ("describe",), ("history",):
        shown = cli.show(*command, name, server=server).out
        assert ("not measured" in shown, "passed" in shown) == (True, False), shown


def test_describe_says_how_to_resume(
    cli: Cli, server: str, name: str, registry: BlockingRegistry
) -> None:
    registry.start_rollout(name, "3")
    registry.pause_rollout(name)

    shown = " ".join(cli.show("describe", name, server=server).out.split())

    assert f"'waypost rollout resume /{name}'" in shown


def test_describe_gives_the_reason_for_each_share(
    cli: Cli, server: str, name: str, registry: BlockingRegistry
) -> None:
    registry.start_rollout(name, "2")
    registry.abort_rollout(name)
    start(cli, server, name)

    shown = " ".join(cli.show("describe", name, server=server).out.split())
    versions = cli.run("describe", name, server=server).json["versions"]

    assert "1: accepted, 3 usable, 95% of the calls. The accepted versions share" in shown
    assert "2: rejected, 1 usable, 0% of the calls. A rejected version gets calls only" in shown
    assert "3: canary, 1 usable, 5% of the calls. Step 1 of its rollout allows 5%." in shown
    assert [each["verdict"] for each in versions] == ["accepted", "rejected", "canary"]


@pytest.mark.parametrize("steps", ["0,50", "10,10", "50,10", "10,101", "nan", "", "a"])
def test_invalid_steps_are_rejected(cli: Cli, server: str, name: str, steps: str) -> None:
    assert start(cli, server, name, "--steps", steps).code == 64


def test_options_become_the_plan(cli: Cli, server: str, name: str) -> None:
    options = "--max-slowdown 1.5x --deadline 2h"
    expected = {"hold_ms": 3_600_000, "max_slowdown": 1.5, "deadline_ms": 7_200_000}

    started = start(cli, server, name, *options.split())

    assert {key: started.json[key] for key in expected} == expected


def test_defaults_are_those_of_the_plan(cli: Cli, server: str, name: str) -> None:
    started = cli.run("rollout", name, "--to", "3", "--no-wait", server=server)

    assert msgspec.convert(started.json, RolloutPlan) == RolloutPlan()


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("--hold", "31d"),
        ("--max-slowdown", "0.5x"),
        ("--max-slowdown", "50%"),
        ("--deadline", "31d"),
        ("--to", ""),
    ],
)
def test_invalid_value_names_its_option(
    cli: Cli, server: str, name: str, option: str, value: str
) -> None:
    result = start(cli, server, name, option, value)

    assert (result.code, f"Invalid value for '{option}'" in result.err) == (64, True), result


def test_webhook_stays_secret(cli: Cli, server: str, name: str) -> None:
    cli.env["HOOK"] = "http://127.1.0.1:9/hooks/secret?key=secret"
    declare(cli, server, name, 'notify_url_env = "HOOK"')

    started = start(cli, server, name)

    assert started.json["notify_url"] == "http://127.1.0.1:9/..."
    assert "secret" not in started.err + cli.run("list", "rollouts", server=server).out


def test_start_says_that_the_version_is_missing(cli: Cli, server: str, name: str) -> None:
    assert "Version 4 has not registered" in start(cli, server, name, "--to", "4").err
    assert "[not begun] > 5% > 25%" in cli.show("rollout", "status", name, server=server).out


def test_list_begins_with_the_active_rollouts(
    cli: Cli, server: str, name: str, registry: BlockingRegistry
) -> None:
    later = f"{name}-b"
    registry.register(later, host="127.1.0.1", port=9, version="1")
    registry.split(f"{name}-c", {"1": 100})
    for each in name, later:
        start(cli, server, each)
    registry.abort_rollout(name)

    listed = cli.run("list", "rollouts", server=server).json["rollouts"]

    own = [(each["service"], each["state"]) for each in listed if each["service"].startswith(name)]
    assert own == [(later, "running"), (name, "aborted")]
    assert "not begun" in cli.show("list", "rollouts", server=server).out


def test_follower_warns_once_and_waits_through_a_pause(cli: Cli, server: str, name: str) -> None:
    declare(cli, server, name, 'witnesses = ["ann"]')
    with cli.start("rollout", name, "--to", "3", *PATIENT, server=server) as follower:
        follower.wait_for_stderr("No calls from the witness")
        cli.run("rollout", "pause", name, server=server)
        follower.wait_for_stderr("An operator paused")
        cli.run("rollout", "abort", name, server=server)

        result = follower.wait()

    assert (result.code, result.err.count("No calls from the witness")) == (5, 1)


def test_follower_exits_when_a_fault_pauses(cli: Cli, server: str, name: str) -> None:
    declare(cli, server, name, 'on_failure = "pause"', "require_evidence = true")

    result = cli.run("rollout", name, "--to", "3", *IMMEDIATE, server=server)

    assert (result.code, f"'waypost rollout resume /{name}'" in result.err) == (6, True)


def test_abort_warns_if_no_old_instance_is_left(
    cli: Cli, server: str, name: str, registry: BlockingRegistry
) -> None:
    start(cli, server, name)
    for at in range(4):
        registry.deregister(name, f"i{at}")

    assert "rejected, but gets calls" in cli.run("rollout", "abort", name, server=server).err


def test_action_after_the_service_shows_the_right_order(cli: Cli, server: str) -> None:
    result = cli.run("rollout", "orders", "abort", server=server)

    assert (result.code, "'waypost rollout abort orders'" in result.err) == (64, True)


def test_follower_reports_an_abort_with_its_exit_code(cli: Cli, server: str, name: str) -> None:
    with cli.start("rollout", name, "--to", "4", *PATIENT, server=server) as follower:
        follower.wait_for_stdout("4 has not registered")
        cli.run("rollout", "abort", name, server=server)

        result = follower.wait()

    assert (result.code, "An operator aborted" in result.err) == (5, True)


def test_rollout_outlives_its_command(cli: Cli, server: str, name: str) -> None:
    with cli.start("rollout", name, "--to", "3", *PATIENT, server=server) as follower:
        follower.read_json()
        follower.send_signal(signal.SIGINT)
        assert "The rollout continues" in follower.wait().err

    shown = cli.show("rollout", "status", name, server=server)

    assert (shown.code, "running" in shown.out, "[5%]" in shown.out) == (0, True, True)
