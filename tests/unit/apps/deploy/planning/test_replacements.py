"""Machines that take over the name of another one."""

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import record_of
from tests.unit.apps.deploy.tables import database, worker
from waypost._apps.deploy.on_machine.machine import Machine
from waypost._apps.deploy.state import MachineState
from waypost._base.protocol.native.applications import supersession_of
from waypost.errors import Invalid


def test_replaced_machine_stops_when_it_returns_and_its_data_needs_consent(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    version = record_of(fleet).programs["db"].machines["m2"].version
    state = MachineState(fleet.m2.root, "shop")
    old = state.confirmation("db", version)
    assert old is not None

    fleet.now_s += 60
    fleet.m2.erase()
    assert fleet.deploy("r1", leaves="db")
    assert supersession_of(record_of(fleet), old) == "replaced"

    fleet.m2.set_id("m2")
    state.store_confirmation(old)
    with pytest.raises(Invalid, match="db last ran on another machine of that name"):
        fleet.deploy("r1")


def test_new_id_alone_stops_nothing(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.set_id("regenerated")

    assert fleet.deploy("r1")
    assert fleet.events == ["apply"]


def test_renamed_machine_gets_new_tokens_when_its_old_name_is_reused(fleet: Fleet) -> None:
    fleet.m2.has_node = True
    fleet.m2.grants = None
    fleet.install("r1", worker("mail", "all", version="1"), "m1")
    fleet.m1.host_name = "m9"
    assert fleet.deploy("r1", "m1")
    fleet.m2.host_name = "m1"

    assert fleet.deploy("r1", timeout_s=20), fleet.output

    assert fleet.registry.tokens["mail", "m9"] in (fleet.m1.private / "mail.token").read_text()
    assert record_of(fleet).programs["mail"].machines["m9"].former_names == ()


@pytest.mark.parametrize(("address", "is_renamed"), [("127.0.0.1", True), ("192.0.2.1", False)])
def test_machine_is_not_renamed_while_its_instances_run_elsewhere(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, address: str, is_renamed: bool
) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.host_name = "m9"
    fleet.release("r2", database("m9"))
    read_record = Machine.read_record
    hosts = {"m2": {"db": address}}
    monkeypatch.setattr(Machine, "read_record", lambda own: replace(read_record(own), hosts=hosts))

    refusal = pytest.raises(Invalid, match="db has data on m2, and would run on m9")
    with nullcontext() if is_renamed else refusal:
        assert fleet.deploy("r2")
