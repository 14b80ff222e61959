"""Tests for the machines that a deploy leaves out, and for the end of their programs' tokens."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import may_run, record_of
from tests.unit.apps.deploy.tables import database, service, timer
from waypost.errors import Rejected

API = service("api", "all")


def test_machine_that_still_runs_is_not_left_out(fleet: Fleet) -> None:
    fleet.install("r1", API)
    record = record_of(fleet)

    with pytest.raises(Rejected, match=r"m2 still runs api, .* add --without m2\."):
        fleet.deploy("r1", "m1")

    assert fleet.elapsed_s == 31
    assert fleet.output[0].startswith("[0 s] m2 is not in this deploy. Waiting up to 30 s")
    assert record_of(fleet) == record


def test_deploy_goes_on_when_a_lost_machine_falls_silent(fleet: Fleet) -> None:
    def end_leases() -> None:
        if fleet.now_s == 10:
            fleet.m2.cut_power()

    fleet.install("r1", API)
    fleet.on_sleep = end_leases

    assert fleet.deploy("r1", "m1")

    assert fleet.elapsed_s == 10
    assert may_run(fleet.m1, "api")
    assert not may_run(fleet.m2, "api")
    assert fleet.registry.tokens.keys() == {("api", "m1")}


def test_only_an_absent_machine_loses_its_certificates(fleet: Fleet) -> None:
    def departures() -> set[tuple[str, bool]]:
        writes = fleet.registry.requests["write record"]
        return {(each.machine, each.is_left_out) for write in writes for each in write}

    fleet.install("r1", API)
    fleet.install("r2", service("api", "m1"))
    assert departures() == {("m2", False)}

    fleet.install("r3", API)
    fleet.m2.cut_power()
    assert fleet.deploy("r3", "m1")
    assert departures() == {("m2", True)}


def test_program_that_is_left_out_keeps_its_token_while_it_drains(fleet: Fleet) -> None:
    def drain() -> None:
        assert not may_run(fleet.m2, "api")
        assert ("api", "m2") in fleet.registry.tokens
        fleet.m2.cut_power()

    fleet.install("r1", API)
    fleet.m2.disconnect()
    fleet.on_sleep = drain

    assert fleet.deploy("r1", "m1", without="m2")

    assert fleet.elapsed_s == 0.5
    assert fleet.registry.tokens.keys() == {("api", "m1")}


def test_program_that_does_not_stop_loses_its_token_after_the_timeout(fleet: Fleet) -> None:
    fleet.install("r1", API)
    fleet.m2.disconnect()

    assert fleet.deploy("r1", "m1", without="m2")

    assert fleet.elapsed_s == 3.5
    assert "Warning: Some programs have not stopped yet on m2." in fleet.output
    assert fleet.registry.tokens.keys() == {("api", "m1")}


def test_machine_cannot_be_both_named_and_left_out(fleet: Fleet) -> None:
    fleet.release("r1", API)

    with pytest.raises(Rejected, match="m2 is in this deploy"):
        fleet.deploy("r1", without="m2")


def test_named_machine_that_is_unreachable_is_not_left_out(fleet: Fleet) -> None:
    fleet.install("r1", API)
    record = record_of(fleet)
    fleet.m2.cut_power()

    assert not fleet.deploy("r1")

    assert record_of(fleet) == record
    assert fleet.m1.operations == []


@pytest.mark.slow
def test_failed_deploy_stops_only_the_programs_that_it_has_replaced(fleet: Fleet) -> None:
    text = API + service("web", "all", calls=["api"])
    fleet.install("r1", text)
    fleet.m2.cut_power()
    fleet.release("r2", text, web="crash")

    assert not fleet.deploy("r2", "m1")

    assert not may_run(fleet.m2, "api")
    assert may_run(fleet.m2, "web")
    assert ("web", "m2") in fleet.registry.tokens


def test_deploy_with_the_machine_brings_it_back(fleet: Fleet) -> None:
    fleet.install("r1", API)
    fleet.m2.cut_power()
    assert fleet.deploy("r1", "m1")
    fleet.m2.is_on = True

    assert fleet.deploy("r1")

    assert fleet.output[0] == (
        "api r1: restarted. It needed a new token on m2. An earlier deploy had stopped it on m2."
    )
    assert fleet.events == ["start api r1 m2", "apply"]
    assert may_run(fleet.m2, "api")
    assert ("api", "m2") in fleet.registry.tokens
    assert record_of(fleet).programs["api"].retired == {}


@pytest.mark.slow
def test_returning_machine_does_not_start_its_old_version(fleet: Fleet) -> None:
    fleet.install("r1", API)
    fleet.m2.cut_power()
    fleet.install("r2", API, "m1")
    fleet.m2.is_on = True

    assert fleet.deploy("r2")

    assert fleet.events == ["start api r2 m2", "apply"]


@pytest.mark.parametrize(
    ("text", "holders"),
    [
        (service("api", "m1"), {("api", "m1")}),
        (service("api", "m2"), {("api", "m2")}),
        (timer("report"), {("report", "m1")}),
    ],
    ids=["moved", "replaced", "removed"],
)
def test_token_ends_only_after_its_program_has_left(
    fleet: Fleet, text: str, holders: set[tuple[str, str]]
) -> None:
    during_drain = dict[tuple[str, str], str]()
    fleet.install("r1", service("api", "m2"))
    fleet.after["stop api r1 m2"] = lambda: during_drain.update(fleet.registry.tokens)

    fleet.install("r2", text)

    assert during_drain["api", "m2"] == "token1"
    assert fleet.registry.tokens.keys() == holders


def test_replacement_under_another_name_keeps_the_token_of_its_identity(fleet: Fleet) -> None:
    fleet.install("r1", timer("report", "m2"))
    fleet.m2.erase()
    fleet.m2.host_name = "m9"

    fleet.install("r2", timer("report", "m9"))

    assert record_of(fleet).programs["report"].retired.keys() == {"m2"}
    assert ("report", "m2") in fleet.registry.tokens


def test_returning_machine_takes_a_new_number_of_replicas(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))
    fleet.m2.cut_power()
    fleet.install("r1", service("api", "all", replicas=2), "m1")
    fleet.m2.boot()

    assert fleet.deploy("r1")

    # Until the confirmation is written, a new replica would wait instead of starting.
    operations = fleet.m2.operations
    assert operations.index("write api@r1.json") < operations.index("write shop-api@r1-2.service")


def test_successor_with_the_same_identity_keeps_its_new_token(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.erase()
    fleet.m2.host_name = "m9"
    fleet.release("r2", database("m9"))

    assert fleet.deploy("r2", leaves="db")

    assert not any(fleet.registry.requests["write record"])  # No write has ended a token.
