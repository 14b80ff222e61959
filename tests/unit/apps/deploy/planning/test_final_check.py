"""Tests for the releases that a plain rollback skips, because they have failed the final check."""

import functools
from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import service
from tests.unit.apps.deploy.team import Team
from waypost._apps.deploy.on_machine.machine import Machine
from waypost._base.protocol.native.applications import ApplicationRecord, Departure, RecordedRelease
from waypost._base.protocol.native.diagnostics import RecentCalls, VersionCalls
from waypost._base.protocol.versions import V3
from waypost.errors import Rejected, Unavailable

pytestmark = pytest.mark.slow

TEXT = service("api", "m1") + service("web", "m2", version="1", calls=["api"])


class Shop(Team):
    """Its web keeps its version, and fails its calls while api runs any of the ``bad`` code."""

    def __init__(self, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(fleet, monkeypatch)
        self.text = TEXT
        self.bad = set[str]()
        self.names = dict[str, str]()
        fleet.registry.version = V3
        fleet.registry.traffic = self._calls

    @property
    def record(self) -> ApplicationRecord:
        assert self.fleet.registry.record
        return self.fleet.registry.record

    @property
    def last_good(self) -> str:
        codes = {name: code for code, name in self.names.items()}
        return codes[Path(self.record.last_good).name]

    @property
    def api(self) -> str:
        (title,) = self.fleet.m1.booted
        name = title.split()[1].partition(".")[0]
        return (self.fleet.m1.root / "releases/shop" / name / "code").read_text()

    def release(self, code: str) -> bool:
        self.write(code, self.text)
        has_succeeded = self.deploy()
        self.names[code] = Path(self.record.current).name
        return has_succeeded

    def roll_back(self) -> str:
        self.deploy(rollback=True)
        return self.api

    def _calls(self, name: str) -> RecentCalls:
        programs = self.record.programs
        if name != "web" or not (name in programs and programs[name].machines):
            return RecentCalls(False, [])

        code = Path(programs["api"].machines["m1"].folder, "code").read_text()
        version = programs["web"].machines["m2"].version
        return RecentCalls(True, [VersionCalls(version, 0, 20, 20 if code in self.bad else 0)])


@pytest.fixture
def shop(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Shop:
    shop = Shop(fleet, monkeypatch)
    assert shop.release("a")
    assert shop.release("b")
    shop.bad = {"bad"}
    return shop


def test_rollbacks_skip_a_release_that_has_broken_a_caller(shop: Shop) -> None:
    for _ in range(2):
        assert not shop.release("bad")
        assert shop.last_good == "b"
    assert shop.release("c")

    assert [shop.roll_back(), shop.roll_back()] == ["b", "a"]


def test_named_rollback_takes_a_failed_release_and_a_plain_one_leaves_it(shop: Shop) -> None:
    assert not shop.release("bad")
    assert shop.release("c")

    assert not shop.deploy(rollback=True, to=shop.names["bad"])

    assert (shop.api, shop.roll_back()) == ("bad", "b")


def test_release_counts_once_a_rerun_has_passed(shop: Shop) -> None:
    assert not shop.release("bad")
    shop.bad = set()
    assert shop.release("bad")
    assert shop.release("c")

    assert [shop.roll_back(), shop.roll_back()] == ["bad", "b"]


def test_release_that_was_killed_in_its_check_is_skipped(shop: Shop) -> None:
    calls = shop.fleet.registry.traffic
    before = shop.record.current

    def kill_after_acceptance(name: str) -> RecentCalls | None:
        if shop.record.current != before:
            shop.fleet.kill()
        return calls(name)

    shop.fleet.registry.traffic = kill_after_acceptance
    assert not shop.release("killed")
    shop.fleet.registry.traffic = calls
    assert shop.release("c")

    assert shop.roll_back() == "b"


def test_rollback_that_fails_the_check_disqualifies_its_target(shop: Shop) -> None:
    assert shop.release("c")
    shop.bad = {"b"}
    assert not shop.deploy(rollback=True)
    assert shop.release("d")

    assert shop.roll_back() == "a"


@pytest.mark.parametrize("fails", [True, False])
def test_rollbacks_lead_past_a_release_that_was_shipped_again(shop: Shop, fails: bool) -> None:
    assert shop.release("c")
    shop.bad = {"b"} if fails else set()
    assert shop.release("b") != fails

    assert [shop.roll_back(), shop.roll_back()] == ["c", "a"]


@pytest.mark.parametrize("accepts_pass", [True, False])
def test_deploy_succeeds_only_if_the_registry_has_recorded_its_pass(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, accepts_pass: bool
) -> None:
    write = Machine.write_record
    before = shop.record.current

    def write_until_the_end(
        machine: Machine, record: ApplicationRecord, number: int, departures: list[Departure]
    ) -> None:
        is_pass = record.last_good != before
        if not record.is_deploying or (is_pass and not accepts_pass):
            raise Unavailable("The registry has no leader.")
        write(machine, record, number, departures)

    monkeypatch.setattr(Machine, "write_record", functools.wraps(write)(write_until_the_end))

    assert shop.release("c") == accepts_pass

    assert shop.last_good == ("c" if accepts_pass else "b")
    assert ("is not recorded as good" in " ".join(shop.fleet.output)) != accepts_pass


def test_release_that_leaves_a_caller_broken_is_skipped(shop: Shop) -> None:
    shop.bad = {"bad", "still bad"}
    assert not shop.release("bad")
    assert shop.release("still bad")
    assert "has not repaired web" in " ".join(shop.fleet.output)
    assert shop.release("c")

    assert shop.roll_back() == "b"


def test_caller_that_has_failed_under_a_good_release_disqualifies_none(shop: Shop) -> None:
    shop.bad = {"b", "c"}

    assert shop.release("c")

    assert shop.last_good == "c"


@pytest.mark.parametrize("is_older", [True, False])
def test_repair_is_good_despite_an_unrelated_fault(shop: Shop, is_older: bool) -> None:
    shop.text += service("db", "m2", version="1")
    assert shop.release("c")
    shop.fleet.now_s += 600
    if is_older:
        shop.fleet.m2.modes["db 1"] = "unhealthy"
    assert not shop.release("bad")
    assert shop.last_good == "c"
    shop.fleet.m2.modes["db 1"] = "unhealthy"

    assert not shop.release("repair")

    assert shop.last_good == "repair"


def test_failed_restart_disqualifies_no_release(shop: Shop) -> None:
    shop.bad = {"b"}
    assert not shop.deploy(restarted=["web"], skips_canaries=True)
    shop.bad = set()
    assert shop.release("c")

    assert shop.roll_back() == "b"


@pytest.mark.parametrize(("was_unhealthy", "target"), [(True, "c"), (False, "b")])
def test_unhealthy_program_disqualifies_only_the_release_that_has_broken_it(
    shop: Shop, was_unhealthy: bool, target: str
) -> None:
    fleet = shop.fleet

    def break_web(*_: object) -> None:
        fleet.m2.modes["web 1"] = "unhealthy"

    fleet.now_s += 600
    if was_unhealthy:
        break_web()
    fleet.m1.on_start = break_web
    assert not shop.release("c")
    assert not shop.release("d")

    assert shop.roll_back() == target


def test_failed_releases_do_not_push_out_the_good_ones(shop: Shop) -> None:
    shop.fleet.registry.unenforced = "A caller has no certificate."
    for code in "12345":
        assert not shop.release(code)
    shop.fleet.registry.unenforced = ""
    assert shop.release("c")

    assert [shop.roll_back(), shop.roll_back()] == ["b", "a"]


def test_rollback_is_refused_if_no_earlier_release_has_worked(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(fleet, monkeypatch)
    shop.bad = {"bad"}
    assert not shop.release("bad")
    assert shop.release("a")

    with pytest.raises(Rejected, match=f"known to work.*--to .*{shop.names['bad']}"):
        shop.deploy(rollback=True)


def test_circle_of_failed_releases_has_no_good_one() -> None:
    links = {"/a": "/b", "/b": "/a"}
    record = ApplicationRecord(
        source="shop",
        current="/a",
        releases=tuple(RecordedRelease(folder=key, previous=links[key]) for key in links),
        rejections={"/releases": ("/a", "/b")},
    )

    assert record.last_good == ""
