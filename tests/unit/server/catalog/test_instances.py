"""Tests for registrations that include health checks."""

from typing import Any

import pytest

from tests.unit.server.catalog.feed import Feed, check_invariants, instance
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    Attach,
    Command,
    Deregister,
    Detach,
    PutCheck,
    Refused,
    Register,
    RegisterChecked,
    ReportCheck,
    SetHealth,
)
from waypost.model import Health, is_pickable
from waypost.model._limits import CHECKS_PER_OWNER_MAX

HTTP = Check("http", kind="http", target="http://10.0.0.1:8080/")
TCP = Check("tcp", kind="tcp", target="10.0.0.1:8080")


def checked(*checks: Check, health: Health = "passing", **fields: Any) -> RegisterChecked:
    return RegisterChecked(Register(instance(**fields), health=health), checks)


def report(status: str, check_id: str = "http", output: str = "seen") -> ReportCheck:
    return ReportCheck("orders", "i-1", "", check_id, status, output)  # type: ignore[arg-type]


def change_summary(feed: Feed) -> list[tuple[str, str, str]]:
    return [(c.kind, c.record.health, c.record.why) for c in feed.changes]


def checks_of(feed: Feed) -> list[tuple[str, str, str]]:
    states = feed.catalog.checks.own(("orders", "i-1"))
    return [(state.check.id, state.status, state.output) for state in states]


@pytest.fixture
def feed() -> Feed:
    return Feed()


def test_instance_is_not_passing_until_all_its_checks_pass(feed: Feed) -> None:
    feed.one(checked(TCP, HTTP))

    assert change_summary(feed) == [("up", "starting", "check 'http' has not run yet")]
    assert checks_of(feed) == [("http", "critical", ""), ("tcp", "critical", "")]
    feed.one(report("passing"))
    assert not is_pickable(feed.record())
    feed.one(report("passing", "tcp"))
    assert change_summary(feed) == [("changed", "passing", "")]
    check_invariants(feed.catalog)


def test_declared_health_still_applies_when_checks_pass(feed: Feed) -> None:
    feed.one(checked(HTTP, health="warning"))
    feed.one(report("passing"))
    assert feed.record().health == "warning"

    feed.one(SetHealth("orders", "i-1", "passing"))
    assert feed.record().health == "passing"


def test_check_with_the_same_target_keeps_its_result(feed: Feed) -> None:
    feed.one(checked(HTTP, TCP))
    feed.one(report("passing"))
    feed.one(report("passing", "tcp"))
    before = feed.catalog.checks.revision

    feed.one(checked(HTTP, TCP))
    assert feed.changes == []
    assert feed.catalog.checks.revision == before

    often = Check("http", kind="http", target=HTTP.target, interval_ms=2_000)
    feed.one(checked(often, TCP))
    assert checks_of(feed) == [("http", "passing", "seen"), ("tcp", "passing", "seen")]
    assert feed.catalog.checks.own(("orders", "i-1"))[0].check == often

    feed.one(checked(Check("http", kind="http", target="http://10.0.0.1:9090/"), TCP))
    assert change_summary(feed) == [("changed", "starting", "check 'http' has not run yet")]
    assert checks_of(feed)[0] == ("http", "critical", "")


def test_only_a_checked_registration_replaces_checks(feed: Feed) -> None:
    feed.one(checked(HTTP))
    feed.one(PutCheck("orders", "i-1", "", TCP, "critical"))
    feed.one(report("passing"))

    feed.one(Register(instance(weight=2)))
    assert [check_id for check_id, *_ in checks_of(feed)] == ["http", "tcp"]
    feed.one(checked(HTTP, weight=2))
    assert checks_of(feed) == [("http", "passing", "seen")]
    assert feed.record().health == "passing"
    feed.one(checked(weight=2))
    assert checks_of(feed) == []
    assert feed.catalog.checks.count == 0
    check_invariants(feed.catalog)


@pytest.mark.parametrize("removal", [Deregister("orders", "i-1"), Detach("s-1")])
def test_checks_start_over_after_a_removal(feed: Feed, removal: Command) -> None:
    register = RegisterChecked(Register(instance(), "s-1"), (HTTP,))
    feed.apply(Attach("s-1", "n-1", 10_000, 0), register)
    feed.one(report("passing"))

    feed.one(removal)
    assert feed.catalog.checks.count == 0
    feed.apply(Attach("s-1", "n-1", 10_000, 0), register)

    assert checks_of(feed) == [("http", "critical", "")]
    check_invariants(feed.catalog)


def test_replacing_checks_keeps_an_instance_draining(feed: Feed) -> None:
    incarnation = feed.one(checked(HTTP))
    feed.one(report("passing"))
    feed.one(SetHealth("orders", "i-1", "draining", "requested"))

    feed.one(checked(TCP, incarnation=incarnation))

    assert (feed.record().health, feed.record().why) == ("draining", "requested")
    feed.one(checked(incarnation=incarnation))
    assert feed.record().health == "draining"


@pytest.mark.parametrize("node", ["", "m-1"])
def test_node_checks_count_alongside_own_checks(feed: Feed, node: str) -> None:
    disk = Check("disk", kind="manual")
    feed.one(PutCheck("", "", "m-1", disk, "critical"))
    feed.one(checked(HTTP, node=node))
    feed.one(report("passing"))
    assert feed.record().health == ("critical" if node else "passing")

    feed.one(PutCheck("", "", "m-1", disk, "passing"))
    assert feed.record().health == "passing", "the declared health was retained"


def test_rejected_registration_changes_nothing(feed: Feed) -> None:
    incarnation = feed.one(checked(HTTP))
    assert isinstance(incarnation, int)
    feed.one(checked(HTTP))
    many = tuple(Check(f"c-{number}", kind="manual") for number in range(CHECKS_PER_OWNER_MAX + 1))

    for wrong in (
        checked(*many),
        RegisterChecked(Register(instance(), "unknown"), (TCP,)),
        RegisterChecked(Register(instance("i-2"), "unknown"), (TCP,)),
    ):
        before = feed.catalog.checks.own(("orders", "i-1"))
        assert isinstance(feed.apply(wrong)[0], Refused)
        assert feed.changes == []
        assert feed.catalog.checks.own(("orders", "i-1")) == before
    assert feed.catalog.checks.count == 1
    check_invariants(feed.catalog)
