"""Tests for health checks and nodes in the catalog."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.catalog.feed import Feed, check_invariants, instance
from waypost._base.protocol.health_checks import Check, CheckState, NodeEntry, cut_output
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    Detach,
    DropCheck,
    DropNode,
    Expire,
    PutCheck,
    PutNode,
    ReapCheck,
    Refused,
    Register,
    ReportCheck,
    SetHealth,
    Suspect,
    decode_batch,
    encode_batch,
    encode_part,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost._server.catalog.state import Catalog
from waypost.model import HEALTHS
from waypost.model._limits import CHECKS_PER_OWNER_MAX

CHECK = Check("http", kind="http", target="http://10.0.0.1:8080/")


def put(check: Check = CHECK, status: str = "", output: str = "") -> PutCheck:
    return PutCheck("orders", "i-1", "", check, status, output)  # type: ignore[arg-type]


def report(status: str, output: str = "", check_id: str = "http") -> ReportCheck:
    return ReportCheck("orders", "i-1", "", check_id, status, output)  # type: ignore[arg-type]


def on_node(status: str, check_id: str = "disk", node: str = "m-1") -> PutCheck:
    return PutCheck("", "", node, Check(check_id, kind="manual"), status)  # type: ignore[arg-type]


def change_summary(feed: Feed) -> list[tuple[str, str, str]]:
    return [(c.kind, c.record.health, c.record.why) for c in feed.changes]


def checks_of(feed: Feed) -> tuple[CheckState, ...]:
    return feed.catalog.checks.own(("orders", "i-1"))


@pytest.fixture
def feed() -> Feed:
    feed = Feed()
    feed.one(Register(instance()))
    return feed


# The checks of an instance


def test_instance_is_starting_until_its_new_check_has_a_result(feed: Feed) -> None:
    feed.one(put())

    assert change_summary(feed) == [("changed", "starting", "check 'http' has not run yet")]
    (state,) = checks_of(feed)
    assert state == CheckState("orders", "i-1", "", CHECK, "critical", "", 1_000, 2)

    feed.one(report("passing", "200 OK"), later_ms=500)
    assert change_summary(feed) == [("changed", "passing", "")]
    assert feed.record().since_ms == 1_500


def test_instance_written_with_its_checks_is_never_published_as_passing() -> None:
    feed, second = Feed(), Check("disk", kind="manual")

    feed.apply(
        Register(instance()), Register(instance("i-2")), put(second, "passing"), put(), put()
    )

    shown = [(c.kind, c.record.instance.id, c.record.health) for c in feed.changes]
    assert shown == [("up", "i-1", "starting"), ("up", "i-2", "passing")]
    assert feed.changes[0].record == feed.record()


def test_check_does_not_amend_the_change_of_another_write() -> None:
    parts = [encode_part([Register(instance())]), encode_part([put()])]

    applied = apply_entry(Catalog(), 1, decode_batch(encode_batch(1_000, parts)))

    assert [change.kind for change in applied.entry.unpacked()] == ["up", "changed"]


def test_new_output_does_not_change_the_instance(feed: Feed) -> None:
    feed.one(put(status="passing"))
    before = feed.record()

    feed.one(report("passing", "in 3 ms"), later_ms=10)

    assert feed.changes == []
    assert feed.record() == before
    assert list(feed.last.rechecked) == ["orders"]
    assert feed.catalog.checks.revision == feed.catalog.checks.revisions["orders"] == 3
    (state,) = checks_of(feed)
    assert (state.output, state.since_ms, state.revision) == ("in 3 ms", 1_000, 3)


def test_repeated_report_changes_nothing(feed: Feed) -> None:
    feed.one(put(status="passing", output="in 3 ms"))
    before = digest(load(dump(feed.catalog)))
    retained = checks_of(feed)

    feed.one(report("passing", "in 3 ms"))
    assert (feed.changes, feed.last.rechecked) == ([], {})
    feed.one(put())
    assert (feed.changes, feed.last.rechecked) == ([], {})
    assert checks_of(feed) == retained
    assert digest(feed.catalog) != before, "only the revision moved"
    assert feed.catalog.checks.revision == 2


def test_updated_check_keeps_its_status_and_output(feed: Feed) -> None:
    feed.one(put(status="warning", output="slow"))

    feed.one(put(msgspec.structs.replace(CHECK, interval_ms=5_000)), later_ms=10)

    (state,) = checks_of(feed)
    assert (state.status, state.output, state.since_ms) == ("warning", "slow", 1_000)
    assert (state.check.interval_ms, state.revision) == (5_000, 3)
    feed.one(put(status="passing"))
    assert (checks_of(feed)[0].status, checks_of(feed)[0].output) == ("passing", "")


def test_worst_check_sets_the_health_and_reason(feed: Feed) -> None:
    for check_id, status in (("b", "warning"), ("a", "passing"), ("c", "critical")):
        feed.one(put(Check(check_id, kind="manual"), status))
    assert feed.record().why == "check 'c' is critical"

    feed.one(report("warning", "", "c"))
    assert (feed.record().health, feed.record().why) == ("warning", "check 'b' is warning")
    feed.one(report("passing", "", "b"))
    feed.one(report("passing", "", "c"))
    assert (feed.record().health, feed.record().why) == ("passing", "")


def test_worse_declared_health_overrides_checks(feed: Feed) -> None:
    feed.one(put(status="warning"))

    feed.one(SetHealth("orders", "i-1", "critical", "no disk"))
    assert change_summary(feed) == [("changed", "critical", "no disk")]
    feed.one(SetHealth("orders", "i-1", "starting", "warming up"))
    assert change_summary(feed) == [("changed", "starting", "warming up")]
    feed.one(SetHealth("orders", "i-1", "passing"))
    assert change_summary(feed) == [("changed", "warning", "check 'http' is warning")]


def test_declared_health_applies_after_the_check_recovers(feed: Feed) -> None:
    feed.one(put(status="critical"))

    feed.one(SetHealth("orders", "i-1", "warning", "half the pool"))
    assert feed.changes == []
    feed.one(report("passing"))

    assert change_summary(feed) == [("changed", "warning", "half the pool")]


def test_draining_instance_ignores_check_results(feed: Feed) -> None:
    feed.one(put(status="passing"))
    feed.one(SetHealth("orders", "i-1", "draining", "drain requested"))

    feed.one(report("critical", "503"))
    feed.one(Register(instance()))

    assert feed.record().health == "draining"
    assert feed.record().why == "drain requested"
    feed.one(SetHealth("orders", "i-1", "passing"))
    assert feed.record().health == "critical"


def test_reregistration_keeps_checks_and_results(feed: Feed) -> None:
    feed.one(put(status="critical", output="refused"))

    feed.one(Register(instance(port=81), health="passing"))

    assert [state.output for state in checks_of(feed)] == ["refused"]
    assert (feed.record().health, feed.record().instance.port) == ("critical", 81)
    before = feed.record()
    feed.one(Register(instance(port=81), health="passing"))
    assert feed.record() == before


def test_deregistration_removes_checks(feed: Feed) -> None:
    feed.one(put(status="critical"))

    feed.one(Deregister("orders", "i-1"))
    assert list(feed.last.rechecked) == ["orders"]
    feed.one(Register(instance()))

    assert checks_of(feed) == ()
    assert feed.record().health == "passing"
    assert feed.catalog.checks.count == 0
    check_invariants(feed.catalog)


def test_detach_removes_checks() -> None:
    feed = Feed()
    feed.attach()
    feed.one(Register(instance(), "s-1"))
    feed.one(put())

    feed.one(Detach("s-1"))

    assert feed.catalog.checks.count == 0
    assert feed.catalog.checks.revisions == {}
    assert feed.catalog.checks.revision == feed.catalog.revision


def test_dropping_the_last_check_restores_declared_health(feed: Feed) -> None:
    feed.one(SetHealth("orders", "i-1", "warning", "slow"))
    feed.one(put(status="critical"))

    feed.one(DropCheck("orders", "i-1", "", "http"))

    assert change_summary(feed) == [("changed", "warning", "slow")]
    assert feed.catalog.checks.instances == {}
    assert feed.catalog.checks.revisions == {"orders": feed.catalog.revision}


def test_suspect_flag_is_independent_of_checks() -> None:
    feed = Feed()
    attachment = feed.attach()
    feed.one(Register(instance(), "s-1"))
    feed.one(put(status="passing"))

    feed.one(Suspect("s-1", attachment))
    assert (feed.record().suspect, feed.record().why) == (True, "")
    feed.one(report("critical", "503"))
    assert (feed.record().suspect, feed.record().why) == (True, "check 'http' is critical")
    feed.one(report("passing"))
    assert (feed.record().suspect, feed.record().why) == (True, "")
    feed.attach()
    assert (feed.record().suspect, feed.record().why) == (False, "")


def test_new_check_does_not_store_the_suspect_reason() -> None:
    feed = Feed()
    feed.attach()
    feed.one(Register(instance(), "s-1", "passing"))
    feed.one(Suspect("s-1", 1))

    feed.one(put(status="passing"))
    feed.attach()

    assert (feed.record().health, feed.record().why) == ("passing", "")


def test_output_is_cut_at_4_kib_between_characters(feed: Feed) -> None:
    feed.one(put(status="passing", output="é" * 5_000))

    (state,) = checks_of(feed)
    assert state.output == "é" * 2_048
    assert cut_output("x" + "é" * 5_000) == "x" + "é" * 2_047
    feed.one(report("passing", "é" * 4_000))
    assert feed.last.rechecked == {}


# Refusals


def test_unknown_or_invalid_target_is_rejected(feed: Feed) -> None:
    for command, code in (
        (PutCheck("carts", "i-1", "", CHECK), "unknown-service"),
        (PutCheck("orders", "i-2", "", CHECK), "unknown-instance"),
        (report("passing"), "unknown-check"),
        (DropCheck("orders", "i-1", "", "http"), "unknown-check"),
        (ReportCheck("", "", "m-1", "disk", "passing"), "unknown-check"),
        (PutCheck("", "", "", CHECK), "invalid"),
        (PutCheck("orders", "i-1", "m-1", CHECK), "invalid"),
        (DropNode("m-1"), "unknown-node"),
        (PutNode(NodeEntry("")), "invalid"),
    ):
        assert feed.refused(command).code == code
    assert feed.last.rechecked == {}


def test_checks_per_instance_are_limited(feed: Feed) -> None:
    for number in range(CHECKS_PER_OWNER_MAX):
        feed.one(put(Check(f"c-{number}", kind="manual")))

    assert "(limit 64)" in feed.refused(put(Check("more", kind="manual"))).message
    feed.one(put(Check("c-0", kind="manual", notes="existing checks can still change")))


def test_reap_needs_the_same_critical_period(feed: Feed) -> None:
    feed.one(put(status="critical"))
    seen = checks_of(feed)[0]
    feed.one(report("passing"), later_ms=10)
    assert feed.one(ReapCheck("orders", "i-1", "http", seen.since_ms)) == 0
    feed.one(report("critical"), later_ms=10)
    assert feed.one(ReapCheck("orders", "i-1", "http", seen.since_ms)) == 0
    assert feed.one(ReapCheck("orders", "i-1", "tcp", seen.since_ms)) == 0
    assert feed.one(ReapCheck("carts", "i-1", "http", seen.since_ms)) == 0

    assert feed.one(ReapCheck("orders", "i-1", "http", checks_of(feed)[0].since_ms)) == 1

    assert [(c.kind, c.record.why) for c in feed.changes] == [
        ("down", "check 'http' stayed critical")
    ]
    assert feed.catalog.checks.count == 0


# Nodes


def test_node_check_applies_to_all_its_instances() -> None:
    feed = Feed()
    for name, node in (("i-2", "m-1"), ("i-1", "m-1"), ("i-3", "m-2"), ("i-4", "")):
        feed.one(Register(instance(name, node=node)))

    feed.one(on_node("critical"))

    assert [c.record.instance.id for c in feed.changes] == ["i-1", "i-2"]
    assert {c.record.why for c in feed.changes} == {"check 'disk' of node 'm-1' is critical"}
    assert sorted(feed.last.rechecked) == ["", "orders"]
    feed.one(DropCheck("", "", "m-1", "disk"))
    assert {c.record.health for c in feed.changes} == {"passing"}
    assert feed.catalog.checks.instances == {}


def test_moved_instance_follows_its_new_nodes_checks() -> None:
    feed = Feed()
    feed.one(on_node("warning"))

    feed.one(Register(instance(node="m-1")))
    assert change_summary(feed) == [("up", "warning", "check 'disk' of node 'm-1' is warning")]
    feed.one(Register(instance(node="m-2")))
    assert change_summary(feed) == [("changed", "passing", "")]
    feed.one(Register(instance(node="m-1")))
    feed.one(Deregister("orders", "i-1"))

    assert feed.catalog.nodes.on("m-1") == []
    check_invariants(feed.catalog)


def test_node_is_put_and_dropped() -> None:
    feed = Feed()
    feed.one(Register(instance(node="m-1")))
    entry = NodeEntry("m-1", "10.0.0.7", "abc", {"lan": "10.0.0.7"}, {"rack": "r-1"})

    feed.one(PutNode(entry))
    assert feed.catalog.nodes.entries["m-1"] == msgspec.structs.replace(entry, revision=2)
    assert (feed.catalog.nodes.revision, feed.catalog.checks.revisions) == (2, {"orders": 2})
    feed.one(PutNode(entry))
    assert (feed.catalog.nodes.revision, feed.last.rechecked) == (2, {})
    feed.one(on_node("critical"))
    feed.one(DropNode("m-1"))

    assert feed.catalog.nodes.entries == {}
    assert feed.catalog.nodes.spellings("m-1") == ["m-1"], "an instance still names the node"
    assert change_summary(feed) == [("changed", "passing", "")]


# Comparison with a reference model

RANKS = ["passing", "warning", "starting", "critical", "draining"]
IDS = st.sampled_from(["i-1", "i-2", "i-3"])
NODES = st.sampled_from(["m-1", "m-2"])
CHECK_IDS = st.sampled_from(["a", "b"])
STATUSES = st.sampled_from(["passing", "warning", "critical"])
OWNERS = st.one_of(
    st.tuples(st.just("orders"), IDS, st.just("")), st.tuples(st.just(""), st.just(""), NODES)
)
COMMANDS: st.SearchStrategy[Command] = st.one_of(
    st.builds(
        lambda i, n, h: Register(instance(i, node=n), "", h),
        IDS,
        st.one_of(st.just(""), NODES),
        st.sampled_from(HEALTHS),
    ),
    st.builds(Deregister, st.just("orders"), IDS),
    st.builds(SetHealth, st.just("orders"), IDS, st.sampled_from(HEALTHS), st.just("declared")),
    st.builds(
        lambda o, i, s: PutCheck(*o, Check(i, kind="manual"), s),
        OWNERS,
        CHECK_IDS,
        st.one_of(st.just(""), STATUSES),
    ),
    st.builds(lambda o, i: DropCheck(*o, i), OWNERS, CHECK_IDS),
    st.builds(
        lambda o, i, s, w: ReportCheck(*o, i, s, w),
        OWNERS,
        CHECK_IDS,
        STATUSES,
        st.sampled_from(["", "x"]),
    ),
    st.builds(DropNode, NODES),
)


class HealthModel:
    """Computes the health as the worst of the declared health and all check results."""

    def __init__(self) -> None:
        self.declared: dict[str, str] = {}
        self.on: dict[str, str] = {}
        self.checks: dict[tuple[str, str], tuple[str, str]] = {}

    def apply(self, command: Any) -> None:
        owner = getattr(command, "node", "") or getattr(command, "id", "")
        match command:
            case Register():
                given = command.instance
                self.on[given.id] = given.node
                if self.declared.get(given.id) != "draining":
                    self.declared[given.id] = command.health
            case Deregister():
                if self.declared.pop(owner, None):
                    del self.on[owner]
                    self.drop(owner)
            case SetHealth() if owner in self.declared:
                self.declared[owner] = command.health
            case PutCheck() if command.node or owner in self.declared:
                status, output = self.checks.get((owner, command.check.id), ("critical", ""))
                if command.status:
                    status, output = command.status, ""
                self.checks[owner, command.check.id] = status, output
            case ReportCheck() if (owner, command.check_id) in self.checks:
                self.checks[owner, command.check_id] = command.status, command.output
            case DropCheck():
                self.checks.pop((owner, command.check_id), None)
            case DropNode():
                self.drop(owner)

    def drop(self, owner: str) -> None:
        self.checks = {key: found for key, found in self.checks.items() if key[0] != owner}

    def health(self, instance_id: str) -> str:
        found = [
            status
            for (owner, _), (status, _) in self.checks.items()
            if owner in (instance_id, self.on[instance_id])
        ]
        return max([self.declared[instance_id], *found], key=RANKS.index)


@pytest.mark.slow
@given(entries=st.lists(st.lists(COMMANDS, min_size=1, max_size=4), max_size=25), cut=st.data())
def test_health_matches_the_reference_model(
    entries: list[list[Command]], cut: st.DataObject
) -> None:
    feed, model = Feed(), HealthModel()
    shown: dict[str, str] = {}
    checks: dict[tuple[str, str], tuple[str, str]] = {}
    for commands in entries:
        feed.apply(*commands)
        for command in commands:
            model.apply(command)
        expected = {name: model.health(name) for name in model.declared}
        assert {
            name: record.health for name, record in (feed.catalog.service("orders") or {}).items()
        } == expected
        found = {
            (state.node or state.id, state.check.id): (state.status, state.output)
            for states in (
                *(held.checks for held in feed.catalog.checks.instances.values()),
                *feed.catalog.checks.nodes.values(),
            )
            for state in states
        }
        assert found == model.checks
        if found != checks:
            assert feed.last.rechecked
            assert feed.catalog.checks.revision == feed.catalog.revision
        for change in feed.changes:  # A watcher must reach the same state.
            if change.kind == "down":
                del shown[change.record.instance.id]
            else:
                shown[change.record.instance.id] = change.record.health
        assert shown == expected
        checks = found
        check_invariants(feed.catalog)
        if cut.draw(st.booleans()):
            before = digest(feed.catalog)
            feed.catalog = load(dump(feed.catalog))
            assert digest(feed.catalog) == before


def test_instance_without_trailing_fields_is_decoded() -> None:
    written = bytes.fromhex(
        "92cd03e8919195019ba66f7264657273a3692d31a831302e302e302e3150cb3ff8000000000000a161a131"
        "91a17881a16ba17681a16d0103a0a77761726e696e67a4736c6f77"
    )

    ((command,),) = decode_batch(written).parts

    assert isinstance(command, Register)
    assert (command.instance.node, command.instance.incarnation) == ("", 3)
    assert (command.health, command.why) == ("warning", "slow")


def test_eviction_removes_checks() -> None:
    feed = Feed()
    attachment = feed.attach()
    feed.one(Register(instance(), "s-1"))
    feed.one(put())

    assert feed.one(Expire("s-1", attachment)) == 1

    assert feed.catalog.checks.count == 0
    assert not isinstance(feed.apply(Register(instance()))[0], Refused)
