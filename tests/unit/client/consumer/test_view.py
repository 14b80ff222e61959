"""Tests for the changes that a view derives from snapshots and watch events."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.client.records import change, record
from waypost._client.consumer.view import View
from waypost.model import Change, Record


def kinds(changes: list[Change]) -> list[tuple[str, str]]:
    return [(one.kind, one.record.instance.id) for one in changes]


def view_of(*records: Record, revision: int = 5, cluster: str = "c1") -> View:
    view = View()
    view.replace(cluster, revision, list(records))
    return view


def test_first_snapshot_is_reported_in_revision_order() -> None:
    view = View()

    changes = view.replace("c1", 5, [record("b", revision=4), record("a", revision=2)])

    assert kinds(changes) == [("up", "a"), ("up", "b")]
    assert (view.revision, view.source) == (5, "follower")


def test_changes_are_reported_in_order() -> None:
    view = view_of(record("a"))
    slow = record("a", health="warning", revision=6)

    changes = view.apply(7, [change(6, "changed", slow), change(7, "up", record("b", revision=7))])

    assert kinds(changes) == [("changed", "a"), ("up", "b")]
    assert view.records["orders", "a"] is slow


def test_already_applied_changes_are_not_reported_again() -> None:
    view = view_of(record("a"), revision=5)

    assert view.apply(5, [change(4, "down", record("a")), change(5, "up", record("b"))]) == []
    assert set(view.records) == {("orders", "a")}


def test_all_changes_of_one_revision_are_reported() -> None:
    view = view_of()

    changes = view.apply(6, [change(6, "up", record(name, revision=6)) for name in "abc"])

    assert kinds(changes) == [("up", "a"), ("up", "b"), ("up", "c")]


def test_later_snapshot_is_reported_as_a_difference() -> None:
    view = view_of(record("a"), record("b"), record("c"))

    changes = view.replace(
        "c1", 9, [record("a"), record("b", port=81, revision=8), record("d", revision=7)]
    )

    assert kinds(changes) == [("up", "d"), ("changed", "b"), ("down", "c")]
    assert [one.revision for one in changes] == [7, 8, 9]
    assert changes[-1].record.why == "no longer registered"


def test_unchanged_snapshot_reports_nothing() -> None:
    view = view_of(record("a", revision=2))

    assert view.replace("c1", 9, [record("a", revision=8)]) == []


def test_data_from_a_lagging_node_is_ignored() -> None:
    view = view_of(record("a"), record("b"), revision=9)

    changes = view.apply(6, [change(6, "up", record("b"))])
    changes += view.apply(10, [change(10, "down", record("a"))])

    assert kinds(changes) == [("down", "a")]
    assert (set(view.records), view.revision) == ({("orders", "b")}, 10)


def test_view_resumes_only_in_the_same_cluster() -> None:
    view = view_of(revision=7, cluster="c1")

    assert view.resume_at("c1") == 7
    assert view.resume_at("c2") == 0


def test_data_loss_removes_no_instance_immediately() -> None:
    view = view_of(record("a"), record("b"), revision=100, cluster="c1")

    changes = view.replace("c2", 1, [])

    assert changes == []
    assert set(view.records) == {("orders", "a"), ("orders", "b")}


def test_instance_that_returns_after_data_loss_causes_no_change() -> None:
    view = view_of(record("a"), record("b"), revision=100, cluster="c1")
    view.replace("c2", 1, [record("a", revision=1)])

    changes = view.apply(2, [change(2, "up", record("b", revision=2))])
    changes += view.end_hold()

    assert changes == []
    assert view.records["orders", "b"].revision == 2


def test_instance_that_does_not_return_in_time_is_reported_down() -> None:
    view = view_of(record("a"), record("b"), revision=100, cluster="c1")
    view.replace("c2", 1, [record("a")])

    assert kinds(view.end_hold()) == [("down", "b")]
    assert view.end_hold() == []


def test_instance_that_returns_modified_is_reported_changed() -> None:
    view = view_of(record("a"), revision=100, cluster="c1")
    view.replace("c2", 1, [])

    changes = view.apply(2, [change(2, "up", record("a", port=99, revision=2))])

    assert kinds(changes) == [("changed", "a")]


def test_instance_that_leaves_after_data_loss_is_reported_down_once() -> None:
    view = view_of(record("a"), revision=100, cluster="c1")
    view.replace("c2", 1, [])

    changes = view.apply(3, [change(2, "up", record("a")), change(3, "down", record("a"))])
    changes += view.end_hold()

    assert kinds(changes) == [("down", "a")]


def test_view_from_the_disk_cache_needs_a_snapshot() -> None:
    view = View()

    assert kinds(view.load("c1", [record("a")], "disk")) == [("up", "a")]
    assert view.source == "disk"
    assert view.resume_at("c1") == 0
    assert set(view.records) == {("orders", "a")}


def test_snapshot_replaces_data_from_disk() -> None:
    view = View()
    view.load("c1", [record("a"), record("b")], "disk")

    changes = view.replace("c1", 3, [record("b", revision=1), record("c", revision=3)])

    assert kinds(changes) == [("up", "c"), ("down", "a")]
    assert view.source == "follower"


def test_disconnect_changes_only_a_live_source_to_cache() -> None:
    live, stored, empty = view_of(record("a")), View(), View()
    stored.load("c1", [record("a")], "disk")

    for view in (live, stored, empty):
        view.mark_disconnected()

    assert (live.source, stored.source, empty.source) == ("cache", "disk", None)


class ModelRegistry:
    """A model of a registry: its log of changes, and its state at each revision."""

    def __init__(self, cluster: str) -> None:
        self.cluster = cluster
        self.log: list[Change] = []
        self.states: list[dict[str, Record]] = [{}]

    @property
    def revision(self) -> int:
        return len(self.log)

    def mutate(self, instance_id: str, port: int) -> None:
        revision = self.revision + 1
        state = dict(self.states[-1])
        before = state.get(instance_id)
        if port and before is not None and before.instance.port == port + 1:
            return  # A registry reports no change for an identical registration.
        if port == 0 and before is not None:
            del state[instance_id]
            self.log.append(change(revision, "down", before))
        else:
            after = record(instance_id, port=port + 1, revision=revision)
            state[instance_id] = after
            self.log.append(change(revision, "up" if before is None else "changed", after))
        self.states.append(state)


@pytest.mark.slow
@settings(max_examples=150)
@given(st.data())
def test_replaying_the_changes_reproduces_the_registry_state(
    data: st.DataObject,
) -> None:
    registry = ModelRegistry("c1")
    view = View()
    replayed: dict[str, Record] = {}
    last_revision = 0

    def receive(changes: list[Change]) -> None:
        nonlocal last_revision
        for one in changes:
            name = one.record.instance.id
            assert (one.kind == "up") == (name not in replayed)
            assert last_revision <= one.revision
            last_revision = one.revision
            if one.kind == "down":
                del replayed[name]
            else:
                assert replayed.get(name) != one.record
                replayed[name] = one.record

    for _ in range(data.draw(st.integers(1, 12))):
        for _ in range(data.draw(st.integers(0, 4))):
            registry.mutate(data.draw(st.sampled_from("abc")), data.draw(st.integers(0, 2)))
        at = data.draw(st.integers(0, registry.revision))  # The node may lag behind.
        match data.draw(st.sampled_from(["snapshot", "resume", "restart", "bookmark", "lost"])):
            case "snapshot" if at >= view.resume_at(registry.cluster):
                receive(view.replace(registry.cluster, at, list(registry.states[at].values())))
            case "resume":
                since = view.resume_at(registry.cluster)
                if since == 0:
                    receive(view.replace(registry.cluster, at, list(registry.states[at].values())))
                else:
                    overlap = max(0, since - data.draw(st.integers(0, 2)))
                    receive(view.apply(at, registry.log[overlap:at]))
            case "restart":
                registry = ModelRegistry(f"c{data.draw(st.integers(2, 9))}x{registry.cluster}")
                last_revision = 0
                receive(view.replace(registry.cluster, 0, []))
                last_revision = 0
            case "bookmark" if view.cluster == registry.cluster and view.revision == at:
                receive(view.apply(at, ()))
            case _:
                view.mark_disconnected()

    end = registry.revision
    receive(view.replace(registry.cluster, end, list(registry.states[end].values())))
    receive(view.end_hold())

    assert {name: one.instance for name, one in replayed.items()} == {
        name: one.instance for name, one in registry.states[end].items()
    }
    assert {key[1]: one for key, one in view.records.items()} == registry.states[end]


def test_up_for_a_known_instance_is_reported_as_changed() -> None:
    view = view_of(record("a"), revision=5)
    duplicate = change(6, "up", record("a", port=99, revision=6))

    assert view.apply(6, [duplicate]) == [msgspec.structs.replace(duplicate, kind="changed")]
