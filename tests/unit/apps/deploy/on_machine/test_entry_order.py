"""A program with a version keeps running if ``extends`` gives it the values that it had."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet

pytestmark = pytest.mark.slow

START = """
[workers.base]
command = "true"
version = "1"
machines = ["m1"]
env = { A = "1", B = "${A:-none}" }
calls = ["x", "y"]

[workers.mail]
command = "true"
version = "1"
machines = ["m1"]
"""
EXTENDING = START + 'extends = "base"\nenv = { C = "3" }\ncalls = ["z"]\n'
CALLS = 'calls = ["z", "y", "x"]\n'
REPEATING = START + CALLS + 'env = { C = "3", A = "1", B = "${A:-none}" }\n'


@pytest.mark.parametrize(
    "texts", [(REPEATING, EXTENDING), (EXTENDING, REPEATING)], ids=["to", "from"]
)
def test_another_order_restarts_nothing(fleet: Fleet, texts: tuple[str, str]) -> None:
    fleet.install("r1", texts[0])

    for release in "r2", "r3":
        fleet.install(release, texts[1])
        assert "mail 1: unchanged." in fleet.output


@pytest.mark.parametrize(
    "before",
    [
        EXTENDING.replace('A = "1"', 'A = "2"'),
        START + CALLS + 'env = { C = "3", B = "${A:-none}", A = "1" }\n',
    ],
    ids=["a value of the parent", "an order that changes a value"],
)
def test_another_value_restarts_the_program(fleet: Fleet, before: str) -> None:
    fleet.install("r1", before)
    fleet.install("r2", EXTENDING)

    assert "start mail 1 m1" in fleet.events


@pytest.mark.parametrize("key", ["", "singleton = true\n"], ids=["worker", "singleton"])
def test_new_machine_gets_the_running_version(fleet: Fleet, key: str) -> None:
    fleet.install("r1", REPEATING + key)
    fleet.install("r2", EXTENDING + key)

    widened = EXTENDING.replace('["m1"]\nextends', '["m1", "m2"]\nextends')
    for release in "r3", "r4":
        fleet.install(release, widened + key)
        assert ("start mail 1 m2" in fleet.events) == (release == "r3")
        assert "differs" not in fleet.output
        assert not [event for event in fleet.events if event.endswith("mail 1 m1")]
    assert "mail 1: unchanged." in fleet.output


@pytest.mark.parametrize("is_restarted", [True, False], ids=["--restart", "another command"])
def test_program_restarts_only_once(fleet: Fleet, is_restarted: bool) -> None:
    text = EXTENDING if is_restarted else EXTENDING.replace('"true"', '"true again"')
    fleet.install("r1", REPEATING)
    fleet.install("r2", text)
    if is_restarted:
        assert fleet.deploy("r2", restart="mail")
    assert "start mail 1 m1" in fleet.events

    fleet.install("r3", text)
    assert "mail 1: unchanged." in fleet.output
