"""Machines that were renamed, and machines that are copies of others."""

import pytest
from msgspec.structs import replace

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import may_run, record_of, started
from tests.unit.apps.deploy.tables import database, job, service, worker
from waypost._apps.deploy.on_machine.machine import Machine
from waypost.errors import Invalid, Rejected


def programs_on(machine: str) -> str:
    return database(machine) + worker("mail", machine, version="1", volumes=["spool"])


def test_renamed_machine_stops_nothing(fleet: Fleet) -> None:
    fleet.install("r1", programs_on("m2") + job("migrate", "all", version="1"))
    fleet.m2.host_name = "m9"

    fleet.install("r2", programs_on("m9") + job("migrate", "all", version="1"))

    assert fleet.events == ["apply"]
    assert "m2 is now called m9." in fleet.output
    assert may_run(fleet.m2, "db")
    assert not any(fleet.registry.requests["write record"])

    programs = record_of(fleet).programs
    assert (programs["db"].data, programs["mail"].volumes) == (("m9",), {"m9": ("spool",)})
    assert programs["db"].current_name("m2") == "m9"
    assert record_of(fleet).successes["migrate"]["version 1"] == ("m1", "m9")


def test_renamed_replica_keeps_its_id_until_its_next_version(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.host_name = "m9"

    for _ in range(2):
        fleet.install("r2", database("m9"))
        assert fleet.registry.requests["verdict"][-1] == ("db", "7", ["m2-7-1"])
        assert "m2-7-1" in fleet.m2.values("shop-db@*", "ExecStart")

    fleet.install("r3", database("m9", "8"))
    assert "m9-8-1" in fleet.m2.values("shop-db@*", "ExecStart")


def test_token_under_a_former_name_ends_with_its_program(fleet: Fleet) -> None:
    fleet.m2.has_node = True
    fleet.m2.grants = None
    fleet.install("r1", service("api", "all"))
    fleet.m2.host_name = "m9"
    fleet.install("r2", service("api", "all"))

    fleet.install("r3", service("api", "m1"))

    assert fleet.registry.tokens.keys() == {("api", "m1")}


def test_interrupted_rename_is_finished(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.host_name = "m9"
    fleet.release("r2", database("m9"))

    with monkeypatch.context() as patch:
        patch.setattr(Machine, "prepare_registry", lambda *_: fleet.kill())
        assert not fleet.deploy("r2")
    assert may_run(fleet.m2, "db")

    assert fleet.deploy("r2"), fleet.output
    assert fleet.events == ["apply"]


def test_reused_name_restarts_the_replicas_whose_ids_have_it(fleet: Fleet) -> None:
    fleet.m2.has_node = True
    fleet.m2.grants = None
    fleet.install("r1", service("api", "m1", version="1"))
    fleet.m1.host_name = "m9"
    fleet.install("r2", service("api", "m9", version="1"), "m1")
    fleet.m2.host_name = "m1"

    fleet.install("r3", service("api", "all", version="1"))

    assert "m9-1.restart1-1" in fleet.m1.values("shop-api@*", "ExecStart")
    assert "m1-1.restart1-1" in fleet.m2.values("shop-api@*", "ExecStart")


def test_rename_without_evidence_needs_consent_and_then_restarts(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.host_name = "m9"
    fleet.m2.set_id("another")
    fleet.release("r2", database("m9"))

    with pytest.raises(Invalid, match="db has data on m2, and would run on m9"):
        fleet.deploy("r2")

    fleet.after["stop db 7 m2"] = lambda: setattr(fleet.m2, "name", "m9")
    assert fleet.deploy("r2", leaves="db", without="m2"), fleet.output
    assert started(fleet) == ["db"]
    assert "m9-7-1" in fleet.m2.values("shop-db@*", "ExecStart")


def test_lost_machine_with_the_same_id_is_not_mistaken_for_renamed(fleet: Fleet) -> None:
    fleet.m2.set_id("m1")
    fleet.install("r1", service("api", "all") + database("m2"))
    fleet.m2.cut_power()
    fleet.release("r2", service("api", "all") + database("m1"))

    with pytest.raises(Invalid, match="db has data on m2"):
        fleet.deploy("r2", "m1")


@pytest.mark.parametrize("own_id", ["m1", "m2"])
def test_copy_gets_its_own_units_and_tokens(fleet: Fleet, own_id: str) -> None:
    tables = service("api", "all") + worker("mail")
    fleet.install("r1", tables, "m1")
    fleet.m2.set_id(own_id)
    fleet.m2.become_copy_of(fleet.m1)
    fleet.m2.boot()

    assert fleet.deploy("r1"), fleet.output

    assert "m2 has the units of m1, so it gets its own in their place." in fleet.output
    assert fleet.running == {"m1": ["api r1", "mail r1"], "m2": ["api r1"]}
    assert not any(event.endswith(" m1") for event in fleet.events)
    assert "m2-r1-1" in fleet.m2.values("shop-api@*", "ExecStart")
    assert [file.name for file in fleet.m2.private.glob("*.token")] == ["api.token"]
    assert fleet.registry.tokens["api", "m2"] in (fleet.m2.private / "api.token").read_text()


def test_machines_cannot_share_an_identity(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    survey = Machine.survey
    monkeypatch.setattr(
        Machine, "survey", lambda *args: replace(survey(*args), token_holder="template")
    )
    fleet.release("r1", service("api", "all"))

    with pytest.raises(Rejected, match="m1 and m2 both use the identity template"):
        fleet.deploy("r1")


def test_token_of_a_failed_trial_is_not_reused_under_a_new_name(fleet: Fleet) -> None:
    fleet.m2.has_node = True
    fleet.m2.grants = None
    fleet.release("r1", database("m2"), db="crash")
    assert not fleet.deploy("r1")
    fleet.m2.host_name = "m9"

    fleet.install("r2", database("m9"))

    assert fleet.registry.tokens.keys() == {("db", "m9")}
    assert fleet.registry.tokens["db", "m9"] in (fleet.m2.private / "db.token").read_text()


def test_renamed_machine_is_told_from_its_copy(fleet: Fleet) -> None:
    fleet.install("r1", worker("mail", version="1"), "m1")
    fleet.m2.become_copy_of(fleet.m1)
    fleet.m2.boot()
    fleet.m1.host_name = "m9"

    fleet.install("r2", worker("mail", "m9", version="1"))

    assert "m1 is now called m9." in fleet.output
    assert fleet.events == ["stop mail 1 m2", "apply"]
