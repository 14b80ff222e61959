"""Tests for the commands that bring the registry in line with a client's registrations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._base.protocol.native.commands import (
    Attach,
    Command,
    Deregister,
    Detach,
    LogBatch,
    Origin,
    Outcome,
    Refused,
    Register,
)
from waypost._base.protocol.native.wire import Holding
from waypost._client.provider.desired_state import DesiredInstance, DesiredState, Due, NextStep
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Catalog
from waypost.errors import Invalid, Rejected, Superseded
from waypost.model import Instance


def desired(instance_id: str = "o1") -> DesiredInstance:
    return DesiredInstance(Instance("orders", instance_id, "10.0.0.1", 80), "session", "passing")


def registered(incarnation: int = 5) -> tuple[DesiredState, DesiredInstance]:
    registrations, wanted = DesiredState(), desired()
    registrations.add(wanted)
    (due,) = registrations.take_due()
    registrations.completed(due, incarnation, 1)
    return registrations, wanted


def test_new_registration_is_due_once() -> None:
    registrations = DesiredState()
    registrations.add(desired())

    (due,) = registrations.take_due()

    assert due.command == Register(due.desired.instance, "session", "passing", "")
    assert registrations.take_due() == []


def test_updates_carry_the_assigned_incarnation() -> None:
    registrations, wanted = registered(incarnation=5)

    registrations.alter(wanted, health="warning", why="slow")
    (due,) = registrations.take_due()

    assert wanted.state == "registered"
    assert isinstance(due.command, Register)
    assert due.command.instance.incarnation == 5
    assert (due.command.health, due.command.why) == ("warning", "slow")


def test_change_during_a_write_is_sent_after_its_response() -> None:
    registrations, wanted = DesiredState(), desired()
    registrations.add(wanted)
    (first,) = registrations.take_due()

    registrations.alter(wanted, health="critical")
    assert registrations.take_due() == []
    registrations.completed(first, 5, 1)
    (second,) = registrations.take_due()

    assert isinstance(second.command, Register)
    assert second.command.health == "critical"
    assert second.command.instance.incarnation == 5


SESSION_HOLDS_O1 = {("orders", "o1"): 5}


@pytest.mark.parametrize("holds", [None, {}, {("orders", "o1"): 4}, {("orders", "o2"): 5}])
def test_missing_registration_is_resent_with_its_incarnation(
    holds: dict[tuple[str, str], int] | None,
) -> None:
    registrations, wanted = registered(incarnation=5)

    registrations.attached(9, holds)
    (due,) = registrations.take_due()

    assert isinstance(due.command, Register)
    assert due.command.instance.incarnation == 5
    assert wanted.state == "registered"


def test_registration_held_by_the_session_is_not_resent() -> None:
    registrations, _ = registered(incarnation=5)

    registrations.attached(9, SESSION_HOLDS_O1)

    assert registrations.take_due() == []


def test_permanent_instance_is_resent_only_after_data_loss() -> None:
    registrations = DesiredState()
    registrations.add(DesiredInstance(Instance("orders", "o1", "10.0.0.1", 80), "", "passing"))
    (due,) = registrations.take_due()
    registrations.completed(due, 5, 1)

    registrations.attached(9, {})
    assert registrations.take_due() == []
    registrations.mark_all_missing()
    assert len(registrations.take_due()) == 1


def test_attach_does_not_resend_an_in_flight_registration() -> None:
    registrations = DesiredState()
    registrations.add(desired())
    (due,) = registrations.take_due()

    registrations.attached(9, {})

    assert registrations.take_due() == []
    registrations.completed(due, 5, 10)
    assert due.desired.state == "registered"
    assert registrations.take_due() == []


def test_response_older_than_the_attach_is_overruled() -> None:
    registrations = DesiredState()
    registrations.add(desired())
    (due,) = registrations.take_due()

    registrations.attached(9, {})
    registrations.completed(due, 5, 8)

    assert due.desired.state == "pending"
    (again,) = registrations.take_due()
    assert isinstance(again.command, Register)
    assert again.command.instance.incarnation == 5


def test_response_older_than_the_attach_counts_if_confirmed() -> None:
    registrations = DesiredState()
    registrations.add(desired())
    (due,) = registrations.take_due()

    registrations.attached(9, SESSION_HOLDS_O1)
    registrations.completed(due, 5, 8)

    assert due.desired.state == "registered"
    assert registrations.take_due() == []


def test_write_refused_as_too_old_is_sent_as_a_new_write() -> None:
    registrations, wanted = registered()
    registrations.alter(wanted, health="warning")
    (due,) = registrations.take_due()

    assert (
        registrations.completed(due, Refused("too-old", "the outcome is no longer known"), 9)
        is NextStep.NOTHING
    )

    assert wanted.state == "registered"
    assert len(registrations.take_due()) == 1


def test_response_to_an_abandoned_write_is_ignored() -> None:
    registrations = DesiredState()
    registrations.add(desired())
    (old,) = registrations.take_due()
    registrations.failed(old)
    (new,) = registrations.take_due()

    assert registrations.completed(old, 3, 1) is NextStep.NOTHING
    registrations.failed(old)

    assert registrations.take_due() == [], "the new command is still in flight"
    registrations.completed(new, 4, 2)
    assert new.desired.instance.incarnation == 4


def test_superseded_registration_sends_no_more_commands() -> None:
    registrations, wanted = registered()
    registrations.attached(9, {})
    (due,) = registrations.take_due()

    registrations.completed(due, Refused("superseded", "a newer incarnation exists"), 10)
    registrations.attached(11, {})

    assert wanted.state == "superseded"
    assert registrations.take_due() == []
    assert list(registrations) == []
    with pytest.raises(Superseded):
        registrations.alter(wanted, health="passing")
    registrations.leave(wanted)
    assert registrations.take_due() == []


def test_early_superseded_notice_applies_on_completion() -> None:
    registrations, wanted = DesiredState(), desired()
    registrations.add(wanted)
    (due,) = registrations.take_due()

    assert registrations.superseded(Holding("orders", "o1", 9)) is None
    registrations.completed(due, 5, 1)

    assert (wanted.state, type(wanted.error)) == ("superseded", Superseded)


def test_superseded_notice_for_an_older_incarnation_is_ignored() -> None:
    registrations, wanted = registered(12)

    assert registrations.superseded(Holding("orders", "o1", 9)) is None
    assert registrations.superseded(Holding("orders", "o1", 13)) is wanted


def test_unknown_session_triggers_attach_and_resend() -> None:
    registrations, wanted = registered()
    registrations.alter(wanted, health="warning")
    (due,) = registrations.take_due()

    next_step = registrations.completed(due, Refused("unknown-session", "it ended"), 2)

    assert next_step is NextStep.ATTACH_SESSION
    assert len(registrations.take_due()) == 1


def test_other_refusal_ends_the_registration_with_its_error() -> None:
    registrations, wanted = DesiredState(), desired()
    registrations.add(wanted)
    (due,) = registrations.take_due()

    registrations.completed(due, Refused("rejected", "the service is full"), 1)

    assert wanted.state == "refused"
    assert isinstance(wanted.error, Rejected)


def test_leave_deregisters_only_the_own_incarnation() -> None:
    registrations, wanted = registered(incarnation=5)

    registrations.leave(wanted)
    (due,) = registrations.take_due()
    registrations.completed(due, 0, 2)

    assert due.command == Deregister("orders", "o1", 5)
    assert wanted.state == "left"
    assert list(registrations) == []


@pytest.mark.parametrize("code", ["unknown-service", "unknown-instance", "superseded"])
def test_leave_succeeds_if_the_instance_is_already_gone(code: str) -> None:
    registrations, wanted = registered()
    registrations.leave(wanted)
    (due,) = registrations.take_due()

    registrations.completed(due, Refused(code, "gone"), 2)

    assert wanted.state == "left"
    assert wanted.error is None


def test_leave_replaces_a_pending_registration() -> None:
    registrations, wanted = registered(incarnation=5)
    registrations.attached(9, {})

    registrations.leave(wanted)

    assert [due.command for due in registrations.take_due()] == [Deregister("orders", "o1", 5)]


def test_leave_before_the_first_write_sends_nothing() -> None:
    registrations, wanted = DesiredState(), desired()
    registrations.add(wanted)

    registrations.leave(wanted)

    assert wanted.state == "left"
    assert registrations.take_due() == []


def test_duplicate_id_in_one_client_is_invalid() -> None:
    registrations, _ = registered()

    with pytest.raises(Invalid, match="already"):
        registrations.add(desired())


def test_deregistered_instance_cannot_be_updated() -> None:
    registrations, wanted = registered()
    registrations.leave(wanted)

    with pytest.raises(Rejected, match="deregistered"):
        registrations.alter(wanted, health="warning")


@pytest.mark.slow
@given(st.data())
def test_registry_converges_to_the_desired_state_despite_failures(data: st.DataObject) -> None:
    """Responses get lost and sessions end. A write is resent until it has a response."""
    registrations, wanted = DesiredState(), desired()
    registrations.add(wanted)
    catalog = Catalog()
    in_flight: list[tuple[int, Due]] = []
    sent_count = 0

    def apply(command: Command, origin: Origin | None = None) -> tuple[int, Outcome]:
        index = catalog.revision + 1
        applied = apply_entry(
            catalog, index, LogBatch(index, [[command]], [origin] if origin else [])
        )
        return applied.repeated.get(0, index), applied.outcomes[0][0]

    def attach() -> None:
        revision, _ = apply(Attach("session", "n1", 10_000, 2_000))
        session = catalog.sessions.find("session")
        assert session is not None
        holds = [record.instance for record in catalog.held(session)]
        registrations.attached(revision, {(one.service, one.id): one.incarnation for one in holds})

    def send() -> None:
        nonlocal sent_count
        for due in registrations.take_due():
            sent_count += 1
            in_flight.append((sent_count, due))

    def apply_write(number: int, due: Due) -> tuple[int, Outcome]:
        return apply(due.command, Origin("client", number))

    def respond(number: int, due: Due) -> None:
        revision, outcome = apply_write(number, due)
        if registrations.completed(due, outcome, revision) is NextStep.ATTACH_SESSION:
            attach()

    attach()
    steps = st.sampled_from(["alter", "send", "respond", "lose", "expire", "attach", "leave"])
    for step in data.draw(st.lists(steps, max_size=40)):
        if step == "alter" and wanted.state in ("pending", "registered"):
            health = data.draw(st.sampled_from(["passing", "warning", "critical"]))
            registrations.alter(wanted, health=health)
        elif step == "send":
            send()
        elif step == "respond" and in_flight:
            respond(*in_flight.pop(0))
        elif step == "lose" and in_flight:
            apply_write(*in_flight[0])  # The write is applied, but its response is lost.
        elif step == "expire":
            apply(Detach("session"))
        elif step == "attach":
            attach()
        elif step == "leave":
            registrations.leave(wanted)

    attach()
    for _ in range(5):
        send()
        while in_flight:
            respond(*in_flight.pop(0))

    records = catalog.service("orders") or {}
    if wanted.state == "left":
        assert not records
    else:
        assert wanted.state == "registered"
        assert records["o1"].health == wanted.health
        assert records["o1"].instance == wanted.instance
    assert registrations.take_due() == []
