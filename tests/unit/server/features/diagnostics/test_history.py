"""Tests for history queries."""

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.support.steps import count_steps
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    Deregister,
    LogBatch,
    Register,
    RegisterChecked,
    ReportCheck,
    SetHealth,
    SetRouting,
)
from waypost._base.protocol.native.diagnostics import Difference
from waypost._base.protocol.native.wire import Inspect
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.timestamps import parse_time
from waypost._cli.history import rows_of
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.history import History
from waypost._server.catalog.state import Catalog
from waypost._server.features.diagnostics.history import changes_of, service_at
from waypost._server.runtime import scheduler
from waypost.errors import Invalid, TooOld
from waypost.model import Instance

pytestmark = pytest.mark.slow

NAMES = st.sampled_from("ab")  # Ids use the same names, so a service's name occurs in other rows.
COMMANDS = st.builds(Deregister, NAMES, NAMES) | st.builds(
    Register, st.builds(Instance, NAMES, NAMES, st.just("h"), st.integers(1, 3))
)
LOGS = st.lists(st.lists(COMMANDS, min_size=1, max_size=4), min_size=8, max_size=30)


@given(LOGS, st.sampled_from([6, 2_500]))
async def test_past_state_is_reconstructed_or_reported_too_old(log: list, retained: int) -> None:
    catalog, states = Catalog(History(changes_max=retained)), {}
    for index, commands in enumerate(log, 1):
        apply_entry(catalog, index, LogBatch(index, [commands], [], index))
        states[index] = {each.instance.id: each for each in catalog.records("a")}
    for index, state in states.items():
        try:
            past = await service_at(catalog, "a", index)
        except TooOld:
            assert index < next(catalog.history.entries()).revision
            continue
        changes = {each.instance.id: each for each in past.records}
        assert changes.keys() == state.keys()
        assert all(changes[name] == state[name] for name in changes.keys() - past.uncertain)
        assert catalog.history.floor or not past.uncertain


@given(LOGS, st.sampled_from([6, 2_500]), st.sampled_from(["", "a"]), st.integers(1, 5))
async def test_differences_do_not_depend_on_the_page(
    log: list, retained: int, name: str, limit: int
) -> None:
    catalog, latest, expected = Catalog(History(changes_max=retained)), {}, []
    for index, commands in enumerate(log, 1):
        entry = apply_entry(catalog, index, LogBatch(index, [commands], [], index)).entry
        for change in entry.unpacked(name or None):
            instance = change.record.instance
            key = instance.service, instance.id
            if change.kind == "changed":
                expected.append((index, *latest[key], instance))
            latest[key] = index, instance

    found, before = [], len(log) + 1
    while before:
        request = Inspect("history", name, before=before, limit=limit)
        page = await changes_of(catalog.history, request, bool, bool)
        found += [each.differences for each in page.changes if each.kind == "changed"]
        before = page.before

    floor = catalog.history.floor
    assert found[::-1] == [
        [
            Difference(field, str(getattr(old, field)), str(getattr(new, field)))
            for field in ("port", "incarnation")
            if getattr(old, field) != getattr(new, field)
        ]
        if earlier > floor
        else None
        for index, earlier, old, new in expected
        if index > floor
    ]


@pytest.mark.parametrize("count", [1, 50])
@pytest.mark.parametrize(
    ("retained", "reason"),
    [(5_000, "version 1.0 → 2.0; weight 1 → 0.5"), (500, "its earlier state is unknown")],
)
async def test_command_says_what_changed_after_many_other_changes(
    count: int, retained: int, reason: str
) -> None:
    catalog = Catalog(History(changes_max=retained))
    instances = [Instance("a", f"i{number}", "h", 1, version="1.0") for number in range(count)]
    instances += [Instance("ab"[number % 2], f"other{number}", "h", 1) for number in range(1000)]
    instances += [replace(each, version="2.0", weight=0.5) for each in instances[:count]]
    for index, instance in enumerate(instances, 1):
        apply_entry(catalog, index, LogBatch(index, [[Register(instance)]], [], index))

    page = await changes_of(catalog.history, Inspect("history", limit=count), bool, bool)

    assert [row[3] for row in rows_of(page.changes, with_service=True)] == [reason] * count


async def test_only_a_failure_is_a_red_event() -> None:
    catalog, check = Catalog(), Check("tcp", kind="tcp", target="h:1")
    commands = [
        RegisterChecked(Register(Instance("a", "planned", "h", 1)), (check,)),
        ReportCheck("a", "planned", "", "tcp", "passing", "connected"),
        SetHealth("a", "planned", "draining"),
        Deregister("a", "planned"),
        Register(Instance("a", "killed", "h", 1)),
        Deregister("a", "killed", crash="killed by SIGKILL"),
    ]
    for index, command in enumerate(commands, 1):
        apply_entry(catalog, index, LogBatch(index, [[command]], [], index))

    changes = (await changes_of(catalog.history, Inspect("history"), bool, bool)).changes[::-1]

    events = ["starting", "passing", "draining", "removed", "passing", "lost"]
    assert [each.event for each in changes] == events
    cells = [row[2] for row in rows_of(changes, with_service=False)]
    assert [str(cell) for cell in cells if cell.style == "red"] == ["lost"]


async def test_past_state_has_the_split_of_its_time() -> None:
    catalog = Catalog()
    for index, (name, version) in enumerate(["a1", "b2", "a3"], 1):
        command = SetRouting(name, RoutingRule({version: 100}))
        apply_entry(catalog, index, LogBatch(10 * index, [[command]], [], 10 * index))

    async def versions(time_ms: int) -> list[str]:
        rule = (await service_at(catalog, "a", time_ms)).rule
        return [] if rule is None else list(rule.shares)

    assert [await versions(time_ms) for time_ms in (5, 25, 30)] == [[], ["1"], ["3"]]
    catalog.rule_history.changes.clear()
    assert await versions(35) == ["3"]


@pytest.mark.parametrize("wanted", [Inspect("history", "a", "i0"), Inspect("history", limit=1)])
async def test_page_skips_the_changes_of_other_instances(
    wanted: Inspect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler.Scheduler, "has_time", lambda _: True)  # One stall is all steps.
    catalog, count = Catalog(), 5_000
    instances = [Instance("a", f"i{number}", "h", 1) for number in range(count)]
    batches = [instances[first : first + 500] for first in range(0, count, 500)]
    for index, batch in enumerate([*batches, [replace(instances[0], port=2)]], 1):
        apply_entry(catalog, index, LogBatch(index, [list(map(Register, batch))], [], index))

    with count_steps() as meter:
        page = await changes_of(catalog.history, wanted, bool, bool)

    assert Difference("port", "1", "2") in page.changes[0].differences
    assert meter.longest < count / 5


@given(
    LOGS,
    st.sampled_from(["", "a"]),
    st.sampled_from(["", "b"]),
    st.integers(1, 5),
    st.integers(0, 9),
)
async def test_pages_contain_each_change_once(
    log: list, name: str, instance_id: str, limit: int, since: int
) -> None:
    catalog, applied, changes = Catalog(History(changes_max=2_500)), [], []
    for index, commands in enumerate(log, 1):
        applied += apply_entry(
            catalog, index, LogBatch(index, [commands], [], index)
        ).entry.unpacked(name or None)
    before = len(log) + 1
    while before:
        page = await changes_of(
            catalog.history, Inspect("history", name, instance_id, since, before, limit), bool, bool
        )
        changes += [(each.revision, each.kind, each.instance.id) for each in page.changes]
        before = page.before

    assert changes[::-1] == [
        (each.revision, each.kind, each.record.instance.id)
        for each in applied
        if each.revision >= since and instance_id in ("", each.record.instance.id)
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2h", "24T01:00"),
        ("2:50", "24T02:50"),
        ("23:50", "23T23:50"),
        ("2026-12-24T10:50+08:00", "24T02:50"),
    ],
)
def test_time_is_parsed_relative_to_now(text: str, expected: str) -> None:
    now = datetime(2026, 12, 24, 3, tzinfo=UTC)

    assert (
        parse_time("at", text, now)
        == datetime.fromisoformat(f"2026-12-{expected}Z").timestamp() * 1000
    )
    with pytest.raises(Invalid, match="such as 2h"):
        parse_time("at", f"{text}?", now)
