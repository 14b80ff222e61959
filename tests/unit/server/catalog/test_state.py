"""Registrations, sessions and evictions in the catalog, and its determinism."""

import subprocess
import sys
from typing import get_args

import pytest

from tests.support.network_guard.plugin import guard_environment
from tests.support.paths import ROOT
from tests.unit.server.catalog.feed import Feed, check_invariants, instance
from tests.unit.server.catalog.workload import batches
from waypost._base.protocol.native.commands import (
    Attach,
    Command,
    Deregister,
    Detach,
    Expire,
    LogBatch,
    Refused,
    Register,
    Secure,
    SetHealth,
    Suspect,
    Sweep,
)
from waypost._server.catalog.apply import COMMANDS, apply_entry
from waypost._server.catalog.history import History
from waypost._server.catalog.snapshot_format import digest, dump
from waypost._server.catalog.state import Catalog
from waypost.errors import ERRORS_BY_CODE
from waypost.model import Health

# Register


def test_every_command_has_a_handler() -> None:
    assert set(COMMANDS) == set(get_args(Command))


def test_first_incarnation_is_the_entry_index() -> None:
    feed = Feed()

    assert feed.one(Register(instance())) == 1
    assert feed.record().instance.incarnation == 1
    assert [(change.kind, change.revision) for change in feed.changes] == [("up", 1)]


def test_takeover_gets_a_higher_incarnation() -> None:
    feed = Feed()
    feed.attach("s-1")
    feed.attach("s-2")
    older = feed.one(Register(instance(port=1), "s-1"))

    newer = feed.one(Register(instance(port=2), "s-2"))

    assert newer > older
    assert feed.record().session == "s-2"
    assert feed.record().instance.port == 2
    assert [change.kind for change in feed.changes] == ["changed"]


def test_instance_taken_over_survives_its_old_session() -> None:
    feed = Feed()
    feed.attach("s-1")
    feed.attach("s-2")
    feed.one(Register(instance(), "s-1"))
    feed.one(Register(instance(), "s-2"))

    feed.one(Detach("s-1"))

    assert feed.ids() == ["i-1"]
    assert not feed.changes


def test_takeovers_in_one_entry_are_ordered() -> None:
    feed = Feed()
    feed.attach("s-1")
    feed.attach("s-2")

    first, second = feed.apply(Register(instance(), "s-1"), Register(instance(), "s-2"))

    assert isinstance(first, int)
    assert isinstance(second, int)
    assert first < second
    assert feed.record().instance.incarnation == second


def test_incarnations_are_not_reused_within_an_entry() -> None:
    feed = Feed()

    numbers = [
        *feed.apply(
            Register(instance()),
            Deregister("orders", "i-1"),
            Register(instance()),
            Deregister("orders", "i-1"),
        ),
        *feed.apply(Register(instance())),
    ]

    incarnations = [numbers[0], numbers[2], numbers[4]]
    assert incarnations == sorted(set(map(int, incarnations)))  # type: ignore[arg-type]


def test_repeat_from_the_same_session_keeps_the_incarnation() -> None:
    feed = Feed()
    feed.attach()
    first = feed.one(Register(instance(), "s-1"))

    assert feed.one(Register(instance(), "s-1")) == first
    assert not feed.changes
    assert feed.one(Register(instance(zone="b"), "s-1")) == first
    assert feed.record().instance.zone == "b"


def test_new_address_in_the_same_session_starts_a_new_incarnation() -> None:
    feed = Feed()
    feed.attach()

    outcomes = [feed.one(Register(instance(port=port), "s-1")) for port in (1, 2, 3)]

    assert len(set(outcomes)) == 3


def test_repeated_permanent_registration_keeps_the_incarnation() -> None:
    feed = Feed()

    assert feed.one(Register(instance())) == feed.one(Register(instance()))
    assert not feed.changes


def test_identical_registration_keeps_the_service_revision() -> None:
    feed = Feed()
    feed.attach()
    incarnation = feed.one(Register(instance(meta={"a": "b"}), "s-1", "warning", "slow"))
    before = feed.record()

    feed.one(
        Register(instance(meta={"a": "b"}, incarnation=incarnation), "s-1", "warning", "slow"),
        later_ms=5,
    )

    assert feed.record() == before
    assert feed.catalog.service_revision("orders") == before.revision
    assert feed.catalog.revision == before.revision + 1


@pytest.mark.parametrize(
    "other",
    [
        Register(instance(port=9, incarnation=2), "s-1"),
        Register(instance(incarnation=2), "s-1", "critical"),
        Register(instance(incarnation=2), "s-1", "passing", "tired"),
        Register(instance(incarnation=2), ""),
    ],
    ids=["content", "health", "why", "session"],
)
def test_any_changed_field_produces_a_change(other: Register) -> None:
    feed = Feed()
    feed.attach()
    assert feed.one(Register(instance(), "s-1")) == 2

    feed.one(other, later_ms=10)

    assert [change.kind for change in feed.changes] == ["changed"]
    record = feed.record()
    assert (record.instance, record.session) == (other.instance, other.session)
    assert (record.health, record.why) == (other.health, other.why)
    assert record.since_ms == (1_010 if other.health == "critical" else 1_000)


def test_equal_incarnation_moves_to_another_session() -> None:
    feed = Feed()
    feed.attach("s-1")
    feed.attach("s-2")
    incarnation = feed.one(Register(instance(), "s-1"))

    assert feed.one(Register(instance(incarnation=incarnation), "s-2")) == incarnation
    assert feed.record().session == "s-2"


def test_older_incarnation_is_superseded() -> None:
    feed = Feed()
    feed.attach("s-1")
    feed.attach("s-2")
    older = feed.one(Register(instance(), "s-1"))
    newer = feed.one(Register(instance(), "s-2"))

    refusal = feed.refused(Register(instance(incarnation=older), "s-1"))

    assert refusal.code == "superseded"
    assert str(newer) in refusal.message
    assert feed.record().session == "s-2"


def test_new_instance_accepts_a_requested_incarnation() -> None:
    feed = Feed()

    assert feed.one(Register(instance(incarnation=700))) == 700
    assert [change.kind for change in feed.changes] == ["up"]


def test_requested_incarnation_raises_the_counter() -> None:
    feed = Feed()
    feed.one(Register(instance(incarnation=700)))
    feed.one(Deregister("orders", "i-1"))

    assert feed.one(Register(instance())) > 700


@pytest.mark.parametrize("held", [False, True])
@pytest.mark.parametrize("requested", [2**53, 2**64 - 1])
def test_incarnation_above_the_limit_is_rejected(requested: int, held: bool) -> None:
    feed = Feed()
    if held:
        feed.one(Register(instance()))

    refusal = feed.refused(Register(instance(incarnation=requested)))

    assert refusal.code == "invalid"
    assert "incarnation" in refusal.message


def test_negative_incarnation_is_rejected() -> None:
    feed = Feed()

    assert feed.refused(Register(instance(incarnation=-1))).code == "invalid"
    feed.one(Register(instance()))
    assert feed.refused(Register(instance(incarnation=-1))).code == "superseded"


def test_counter_continues_past_the_highest_request() -> None:
    feed = Feed()
    feed.one(Register(instance(incarnation=2**53 - 1)))

    incarnation = feed.one(Register(instance("i-2")))

    assert incarnation == 2**53
    assert feed.one(Register(instance("i-2", incarnation=incarnation))) == incarnation


def test_registration_needs_an_open_session() -> None:
    feed = Feed()

    refusal = feed.refused(Register(instance(), "s-1"))

    assert refusal.code == "unknown-session"
    assert feed.catalog.service("orders") is None


def test_attach_and_register_can_share_an_entry() -> None:
    feed = Feed()

    attached, registered = feed.apply(Attach("s-1", "n-1", 0, 0), Register(instance(), "s-1"))

    assert isinstance(attached, int)
    assert isinstance(registered, int)


@pytest.mark.slow
def test_full_service_accepts_only_updates() -> None:
    feed = Feed()
    feed.apply(*[Register(instance(f"i-{number}")) for number in range(100_000)])

    refusal = feed.refused(Register(instance("one-more")))

    assert refusal.code == "invalid"
    assert refusal.message.startswith("The service 'orders' has reached the limit")
    assert "100000" in refusal.message
    assert feed.one(Register(instance("i-7", port=9))) > 0


# Deregister


def test_service_is_removed_with_its_last_instance() -> None:
    feed = Feed()
    feed.apply(Register(instance("i-1")), Register(instance("i-2")))

    assert feed.one(Deregister("orders", "i-1")) == 0
    (change,) = feed.changes
    assert (change.kind, change.record.instance.id) == ("down", "i-1")
    assert (change.record.why, change.record.revision) == ("deregistered", 2)
    assert feed.ids() == ["i-2"]

    feed.one(Deregister("orders", "i-2"))
    assert feed.catalog.service("orders") is None
    assert feed.catalog.service_names() == []
    assert len(feed.catalog.services) == feed.catalog.services.instance_count == 0


@pytest.mark.parametrize(
    "make", [Deregister, lambda *a: SetHealth(a[0], a[1], "passing", "", *a[2:])]
)
def test_deregister_and_set_health_reject_an_unknown_instance(make: type[Deregister]) -> None:
    feed = Feed()

    assert feed.refused(make("orders", "i-1")).code == "unknown-service"
    first = feed.one(Register(instance("i-1")))
    assert feed.refused(make("orders", "i-2")).code == "unknown-instance"
    assert feed.refused(make("orders", "i-1", first + 1)).code == "unknown-instance"
    feed.attach()
    feed.one(Register(instance("i-1"), "s-1"))
    assert feed.refused(make("orders", "i-1", first)).code == "superseded"
    assert feed.ids() == ["i-1"]


def test_deregister_accepts_the_current_incarnation() -> None:
    feed = Feed()
    incarnation = feed.one(Register(instance()))

    feed.one(Deregister("orders", "i-1", incarnation))

    assert feed.ids() == []


# SetHealth


def test_since_ms_changes_only_with_the_health() -> None:
    feed = Feed()
    feed.one(Register(instance()))

    feed.one(SetHealth("orders", "i-1", "warning", "slow"), later_ms=10)
    assert (feed.record().since_ms, feed.record().why) == (1_010, "slow")
    feed.one(SetHealth("orders", "i-1", "warning", "slower"), later_ms=10)
    assert (feed.record().since_ms, feed.record().why) == (1_010, "slower")
    assert [change.kind for change in feed.changes] == ["changed"]
    feed.one(SetHealth("orders", "i-1", "passing"), later_ms=10)
    assert feed.record().since_ms == 1_030


def test_repeated_health_produces_no_change() -> None:
    feed = Feed()
    feed.one(Register(instance()))
    feed.one(SetHealth("orders", "i-1", "critical", "disk full"))
    before = feed.record()

    assert feed.one(SetHealth("orders", "i-1", "critical", "disk full"), later_ms=10) == 0

    assert not feed.changes
    assert feed.record() == before


@pytest.mark.parametrize("health", ["starting", "passing", "warning", "critical", "draining"])
def test_every_health_can_be_set(health: Health) -> None:
    feed = Feed()
    feed.one(Register(instance(), "", "critical" if health == "passing" else "passing"))

    feed.one(SetHealth("orders", "i-1", health))

    assert feed.record().health == health


# Sessions


def test_attachments_increase_within_an_entry() -> None:
    feed = Feed()

    numbers = [
        *feed.apply(Attach("s-1", "n-1", 1, 2), Attach("s-1", "n-2", 3, 4)),
        *feed.apply(Attach("s-2", "n-1", 1, 2)),
        *feed.apply(Attach("s-1", "n-1", 5, 6)),
    ]

    assert numbers == sorted(set(map(int, numbers)))  # type: ignore[arg-type]
    session = feed.catalog.sessions.find("s-1")
    assert session is not None
    assert (session.node, session.attachment) == ("n-1", numbers[-1])
    assert (session.ttl_ms, session.grace_ms) == (5, 6)
    assert sorted(each.id for each in feed.catalog.sessions) == ["s-1", "s-2"]


def test_attachments_and_incarnations_share_a_counter() -> None:
    feed = Feed()

    first, second = feed.apply(Attach("s-1", "n-1", 0, 0), Register(instance(), "s-1"))

    assert (first, second) == (1, 2)


def test_empty_session_id_is_rejected() -> None:
    feed = Feed()

    assert feed.refused(Attach("", "n-1", 0, 0)).code == "invalid"


def test_suspect_marks_all_instances_of_the_session() -> None:
    feed = Feed()
    attachment = feed.attach()
    feed.apply(
        Register(instance("i-1"), "s-1"),
        Register(instance("i-1", "carts"), "s-1", "warning", "slow"),
        Register(instance("i-2")),
    )

    assert feed.one(Suspect("s-1", attachment)) == 2

    assert [change.kind for change in feed.changes] == ["changed", "changed"]
    assert feed.record("i-1").suspect
    assert feed.record("i-1").why == ""
    assert feed.record("i-1").session == "s-1"
    assert feed.record("i-1", "carts").suspect
    assert feed.record("i-1", "carts").why == "slow"
    assert not feed.record("i-2").suspect
    assert feed.one(Suspect("s-1", attachment)) == 0
    assert not feed.changes


def test_reattaching_clears_the_suspect_flag() -> None:
    feed = Feed()
    attachment = feed.attach()
    feed.apply(
        Register(instance("i-1"), "s-1"), Register(instance("i-2"), "s-1", "warning", "slow")
    )
    before = [feed.record("i-1"), feed.record("i-2")]
    feed.one(Suspect("s-1", attachment), later_ms=5)

    feed.attach(node="n-2")

    assert [change.kind for change in feed.changes] == ["changed", "changed"]
    after = [feed.record("i-1"), feed.record("i-2")]
    assert [(r.suspect, r.why, r.since_ms, r.session) for r in after] == [
        (False, r.why, r.since_ms, "s-1") for r in before
    ]


@pytest.mark.parametrize("make", [Suspect, Expire])
def test_command_for_an_older_attachment_has_no_effect(make: type[Suspect]) -> None:
    feed = Feed()
    older = feed.attach()
    feed.one(Register(instance(), "s-1"))
    feed.attach()

    assert feed.one(make("s-1", older)) == 0
    assert feed.one(make("s-1", older + 100)) == 0
    assert feed.one(make("s-2", older)) == 0

    assert not feed.changes
    assert not feed.record().suspect
    assert feed.catalog.sessions.find("s-1") is not None


def test_registration_clears_the_suspect_flag() -> None:
    feed = Feed()
    attachment = feed.attach()
    incarnation = feed.one(Register(instance(), "s-1"))
    feed.one(Suspect("s-1", attachment))

    assert feed.one(Register(instance(incarnation=incarnation), "s-1")) == incarnation

    assert not feed.record().suspect
    assert [change.kind for change in feed.changes] == ["changed"]


def test_identical_registration_clears_the_suspect_flag() -> None:
    feed = Feed()
    attachment = feed.attach()
    incarnation = feed.one(Register(instance(), "s-1", "warning", "slow"))
    feed.one(Suspect("s-1", attachment))

    feed.one(Register(instance(incarnation=incarnation), "s-1", "warning", "slow"))

    assert not feed.record().suspect
    assert [change.kind for change in feed.changes] == ["changed"]


def test_health_update_keeps_the_suspect_flag() -> None:
    feed = Feed()
    attachment = feed.attach()
    feed.one(Register(instance(), "s-1"))
    feed.one(Suspect("s-1", attachment))

    feed.one(SetHealth("orders", "i-1", "warning", "slow"))

    assert feed.record().suspect


def test_detach_removes_all_instances_of_its_session() -> None:
    feed = Feed()
    feed.attach()
    feed.apply(*[Register(instance(f"i-{number}"), "s-1") for number in range(200)])
    feed.one(Register(instance("permanent")))

    assert feed.one(Detach("s-1")) == 0

    assert feed.ids() == ["permanent"]
    assert feed.catalog.sessions.find("s-1") is None
    assert {(change.kind, change.record.why) for change in feed.changes} == {
        ("down", "session ended")
    }
    assert len(feed.changes) == 200


def test_detached_session_is_unknown() -> None:
    feed = Feed()
    feed.attach()
    feed.one(Detach("s-1"))

    assert feed.refused(Detach("s-1")).code == "unknown-session"
    assert feed.refused(Register(instance(), "s-1")).code == "unknown-session"


def test_reopened_session_starts_empty() -> None:
    feed = Feed()
    feed.attach()
    feed.one(Register(instance(), "s-1"))
    feed.one(Detach("s-1"))
    feed.attach()
    feed.one(Register(instance()))

    feed.one(Detach("s-1"))

    assert feed.ids() == ["i-1"]


@pytest.mark.slow
def test_held_list_stays_correct_and_bounded() -> None:
    feed = Feed()
    feed.attach("s-1")
    feed.attach("s-2")
    for round_number in range(100):
        for each in ("s-1", "s-2"):
            feed.one(Register(instance(f"i-{round_number % 7}"), each))
        if round_number % 3 == 0:
            feed.one(Register(instance(f"i-{round_number % 7}"), "s-1"))
        if round_number % 5 == 0:
            feed.one(Deregister("orders", f"i-{round_number % 7}"))
        check_invariants(feed.catalog)

    session = feed.catalog.sessions.find("s-2")
    assert session is not None
    assert len(session.held) <= 64


# Expire and Sweep


def expiring_service(
    size: int, *, per_session: int = 1, service: str = "orders"
) -> tuple[Feed, list[Expire]]:
    """Register a service, and return the commands that expire each of its sessions."""
    feed = Feed()
    expires: list[Expire] = []
    for start in range(0, size, per_session):
        session = f"s-{start:04d}"
        attachment = feed.attach(session)
        feed.apply(
            *[
                Register(instance(f"i-{number:04d}", service), session)
                for number in range(start, start + per_session)
            ]
        )
        expires.append(Expire(session, attachment))
    return feed, expires


@pytest.mark.parametrize("size", [1, 100])
def test_dead_providers_are_removed_at_once(size: int) -> None:
    feed, expires = expiring_service(size)

    assert feed.apply(*expires) == [1] * size

    assert feed.catalog.service("orders") is None
    assert {change.record.why for change in feed.changes} == {"lease expired"}
    assert len(feed.catalog.sessions) == 0


def test_eviction_keeps_the_reason_of_the_command() -> None:
    feed, (expire,) = expiring_service(1)

    feed.one(Expire(expire.session, expire.attachment, "node n-1 was lost"))

    assert [change.record.why for change in feed.changes] == ["node n-1 was lost"]


def test_sweep_spares_an_instance_that_was_heard_in_the_meantime() -> None:
    feed, expires = expiring_service(2)
    feed.apply(*(Suspect(each.session, each.attachment) for each in expires))
    sweep = Sweep(tuple(("orders", each, feed.catalog.revision, "silent") for each in feed.ids()))
    feed.attach(expires[0].session)

    assert feed.one(sweep) == 1

    assert feed.ids() == ["i-0000"]
    check_invariants(feed.catalog)


# Entries and determinism


def test_cluster_time_never_runs_backwards() -> None:
    catalog = Catalog()
    apply_entry(catalog, 1, LogBatch(5_000, []))
    applied = apply_entry(catalog, 2, LogBatch(4_000, [[Register(instance())]]))

    assert catalog.now_ms == 5_000
    assert applied.entry.unpacked(["orders"])[0].at_ms == 5_000


def test_outcomes_are_parallel_to_the_parts() -> None:
    catalog = Catalog()

    applied = apply_entry(
        catalog,
        5,
        LogBatch(
            1,
            [
                [Register(instance("i-1")), Deregister("carts", "i-1")],
                [],
                [Register(instance("i-2"))],
            ],
        ),
    )

    assert [[type(outcome) for outcome in part] for part in applied.outcomes] == [
        [int, Refused],
        [],
        [int],
    ]
    assert catalog.revision == 5


def test_repeated_entry_index_is_an_error() -> None:
    catalog = Catalog()
    apply_entry(catalog, 5, LogBatch(1, []))

    with pytest.raises(AssertionError):
        apply_entry(catalog, 5, LogBatch(1, []))


def test_changes_keep_the_order_of_the_commands() -> None:
    feed = Feed()

    feed.apply(
        Register(instance("i-1")),
        Register(instance("i-2")),
        Register(instance("i-1", "carts")),
        Deregister("orders", "i-1"),
        Register(instance("i-1")),
    )

    assert list(feed.last.changed) == ["orders", "carts"]
    assert [(c.kind, c.record.instance.id) for c in feed.last.entry.unpacked(["orders"])] == [
        ("up", "i-1"),
        ("up", "i-2"),
        ("down", "i-1"),
        ("up", "i-1"),
    ]
    assert feed.catalog.history.since("orders", 0) == feed.last.entry.unpacked(["orders"])


def test_unchanged_service_needs_no_history() -> None:
    feed = Feed(Catalog(History(changes_max=1)))
    feed.one(Register(instance("i-1", "quiet")))
    for number in range(10):
        feed.one(Register(instance(f"i-{number}")))

    assert feed.catalog.since("quiet", 1) == []
    assert feed.catalog.since("quiet", 0) is None
    assert feed.catalog.history.since("", 1) is None
    assert feed.catalog.history.since("", 10) == feed.changes


def test_refusals_have_a_code_a_problem_and_a_fix() -> None:
    feed = Feed()
    feed.one(Register(instance()))
    feed.attach()
    commands: list[Command] = [
        Register(instance(), "unknown"),
        Register(instance(incarnation=2**60)),
        Deregister("carts", "i-1"),
        Deregister("orders", "i-2"),
        Deregister("orders", "i-1", 99),
        SetHealth("orders", "i-2", "passing"),
        Detach("unknown"),
        Attach("", "n-1", 0, 0),
    ]

    for command in commands:
        refusal = feed.refused(command)
        assert refusal.code in ERRORS_BY_CODE
        problem, _, remedy = refusal.message.partition(". ")
        assert any(field in problem for field in ("session", "incarnation", "service"))
        assert remedy.endswith(".")


def test_equal_ports_and_weights_keep_their_types() -> None:
    feed = Feed()
    feed.one(Register(instance("i-1", port=1, weight=1.0)))
    feed.one(Register(instance("i-2", port=2, weight=2.0)))
    feed.one(Register(instance("i-3", port=2, weight=1.0)))

    for number in (1, 2, 3):
        stored = feed.record(f"i-{number}").instance
        assert type(stored.port) is int
        assert type(stored.weight) is float


@pytest.mark.slow
def test_same_entries_give_the_same_snapshot() -> None:
    first, second = Catalog(), Catalog()
    for index, batch in enumerate(batches(seed=3, count=400), 1):
        a, b = apply_entry(first, index, batch), apply_entry(second, index, batch)
        assert a == b

    assert digest(first) == digest(second)
    assert b"".join(dump(first)) == b"".join(dump(second))
    check_invariants(first)


@pytest.mark.slow
def test_snapshot_does_not_depend_on_the_hash_seed() -> None:
    program = (
        "from tests.unit.server.catalog.workload import batches\n"
        "from waypost._server.catalog.apply import apply_entry\n"
        "from waypost._server.catalog.snapshot_format import dump\n"
        "from waypost._server.catalog.state import Catalog\n"
        "import hashlib, msgspec\n"
        "catalog = Catalog()\n"
        "trace = hashlib.sha256()\n"
        "for index, batch in enumerate(batches(seed=11, count=400), 1):\n"
        "    trace.update(msgspec.msgpack.encode(apply_entry(catalog, index, batch)))\n"
        "services = catalog.services\n"
        "print(len(services.suspects), services.instance_count, trace.hexdigest())\n"
        "print(hashlib.sha256(b''.join(dump(catalog))).hexdigest())\n"
    )

    output = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={"PYTHONHASHSEED": seed, **guard_environment(ROOT, ROOT / "src")},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for seed in ("0", "1", "4242")
    }

    assert len(output) == 1
    assert len(output.pop().split()) == 4


def test_drain_survives_the_providers_reconnect() -> None:
    feed = Feed()
    incarnation = feed.one(Register(instance()))
    feed.one(SetHealth("orders", "i-1", "draining", "stopping"))

    feed.one(Register(instance(incarnation=incarnation)))

    assert (feed.record().health, feed.record().why) == ("draining", "stopping")


def test_new_incarnation_does_not_inherit_a_drain() -> None:
    feed = Feed()
    feed.attach("s-1")
    feed.one(Register(instance()))
    feed.one(SetHealth("orders", "i-1", "draining", "stopping"))

    feed.one(Register(instance(), "s-1"))

    assert feed.record().health == "passing"


def test_secured_counter_ignores_requested_incarnations() -> None:
    feed = Feed()
    feed.one(Secure("fingerprint"))
    feed.one(Register(instance(incarnation=2**52)))
    feed.attach()

    assert feed.one(Register(instance("i-2"))) < 10
    assert feed.one(Register(instance(), "s-1")) == 2**52 + 1
