"""The node that holds a client's connection decides whether the client is alive."""

from unittest.mock import Mock

import pytest

from waypost._base.protocol.native.commands import Attach, Command, Expire, Suspect
from waypost._server.catalog.instances.sessions import attach
from waypost._server.catalog.state import Catalog
from waypost._server.registry.node import Node
from waypost._server.registry.sessions.leases import TrackedSessions
from waypost._server.registry.sessions.liveness import Liveness
from waypost.model import Attachment

S = 1_000_000_000


class Connection:
    def __init__(self) -> None:
        self.last_contact_ns = 0
        self.was_reset = False
        self.pings = 0
        self.notifications: list[str] = []

    def ping(self) -> None:
        self.pings += 1

    def session_moved(self) -> None:
        self.notifications.append("moved")

    def session_expired(self) -> None:
        self.notifications.append("expired")


class LeaseHarness:
    """The sessions of one node, with a fake connection and a list of the proposed commands."""

    def __init__(self) -> None:
        self.proposed: list[Command] = []
        self.sessions = TrackedSessions(self.proposed.append, self._report)
        self.connection = Connection()

    def _report(self, session: str, attachment: Attachment, silent_ms: int) -> Suspect | None:
        return None if self.proposed else Suspect(session, attachment, silent_ms)

    def attach(self, *, ttl_s: float = 9, grace_s: float = 2, attachment: int = 1) -> None:
        self.sessions.track(
            "s",
            attachment,
            ttl_ms=int(ttl_s * 1000),
            grace_ms=int(grace_s * 1000),
            connection=self.connection,
            now_ns=0,
        )


def test_active_session_never_expires() -> None:
    harness = LeaseHarness()
    harness.attach()

    for second in range(0, 100, 8):
        harness.connection.last_contact_ns = second * S
        harness.sessions.tick((second + 7) * S)

    assert harness.proposed == []


def test_silent_session_is_pinged_and_then_reported() -> None:
    harness = LeaseHarness()
    harness.attach(ttl_s=9)

    harness.sessions.tick(int(8.9 * S))
    assert harness.connection.pings >= 1
    assert harness.proposed == []

    harness.sessions.tick(9 * S)
    assert harness.proposed == [Suspect("s", 1, 9_000)]
    assert harness.connection.notifications == ["expired"]


def test_rounding_of_ping_times_does_not_delay_expiry() -> None:
    harness = LeaseHarness()
    harness.attach(ttl_s=1)

    for due in (333_333_333, 666_666_666, 999_999_999):
        harness.sessions.tick(due)
    assert harness.proposed == []

    harness.sessions.tick(S)
    assert len(harness.proposed) == 1


def test_pings_are_sent_at_each_third_of_the_lease() -> None:
    harness = LeaseHarness()
    harness.attach(ttl_s=9)

    pings = []
    for tenth in range(90):
        harness.sessions.tick(tenth * S // 10)
        pings.append(harness.connection.pings)

    assert [pings[29], pings[30], pings[59], pings[60], pings[89]] == [0, 1, 1, 2, 2]


def test_disconnected_session_is_suspect_until_its_grace_ends() -> None:
    harness = LeaseHarness()
    harness.attach(grace_s=2)

    harness.sessions.begin_grace_period(harness.connection, "s", 5 * S)
    assert harness.proposed == [Suspect("s", 1)]

    harness.sessions.tick(int(6.9 * S))
    assert len(harness.proposed) == 1
    harness.sessions.tick(7 * S)
    assert harness.proposed[1:] == [Expire("s", 1, "connection lost")]


def test_disconnect_without_grace_expires_immediately() -> None:
    harness = LeaseHarness()
    harness.attach(grace_s=0)

    harness.sessions.begin_grace_period(harness.connection, "s", S)

    assert harness.proposed == [Expire("s", 1, "connection lost")]


def test_disconnect_of_a_previous_connection_is_ignored() -> None:
    harness = LeaseHarness()
    harness.attach()
    old, harness.connection = harness.connection, Connection()
    harness.attach(attachment=2)

    harness.sessions.begin_grace_period(old, "s", S)
    harness.connection.last_contact_ns = 8 * S
    harness.sessions.tick(9 * S)

    assert harness.proposed == []


def test_node_stall_extends_the_lease() -> None:
    harness = LeaseHarness()
    harness.attach(ttl_s=9)
    harness.connection.last_contact_ns = 5 * S

    harness.sessions.extend_all(20 * S, 25 * S)
    harness.sessions.tick(25 * S)
    assert harness.proposed == []

    harness.sessions.tick(int(33.9 * S))
    assert harness.proposed == []
    harness.sessions.tick(34 * S)
    assert len(harness.proposed) == 1


def test_node_stall_extends_the_grace_period() -> None:
    harness = LeaseHarness()
    harness.attach(grace_s=2)
    harness.sessions.begin_grace_period(harness.connection, "s", S)

    harness.sessions.extend_all(10 * S, 11 * S)
    harness.sessions.tick(12 * S)
    assert harness.proposed == [Suspect("s", 1)]

    harness.sessions.tick(13 * S)
    assert len(harness.proposed) == 2


def test_disconnected_session_gets_a_whole_lease_after_an_outage() -> None:
    harness = LeaseHarness()
    harness.attach(ttl_s=9, grace_s=2)
    harness.sessions.begin_grace_period(harness.connection, "s", S)
    harness.proposed.clear()

    harness.sessions.renew_all(100 * S)
    harness.sessions.tick(int(108.9 * S))
    assert harness.proposed == []

    harness.sessions.tick(109 * S)
    assert [type(command) for command in harness.proposed] == [Expire]


@pytest.mark.parametrize(("is_cut_off", "left_s"), [(True, 9), (False, 2)])
def test_only_a_disconnect_during_an_outage_gets_a_whole_lease(
    is_cut_off: bool, left_s: int
) -> None:
    node, connection = Mock(is_cut_off=True), Connection()
    writes = Mock(catalog=Catalog(), can_append=False)
    attach(writes.catalog, Attach("s", "here", 9_000, 2_000))
    liveness = Liveness(
        "here",
        writes,
        int,
        is_cut_off=lambda: node.is_cut_off,
        age_ms=lambda: 0,
        last_contact_ns=node.last_contact_ns,
        move_clients=node.move_clients,
    )
    liveness.sessions.track("s", 1, ttl_ms=9_000, grace_ms=2_000, connection=connection, now_ns=0)
    liveness.tick(0)

    node.is_cut_off = is_cut_off
    Node.disconnected(
        Mock(liveness=liveness, sessions=liveness.sessions, clock=lambda: S), connection, "s"
    )
    node.is_cut_off = False
    liveness.tick(S)

    liveness.tick(left_s * S)
    assert not writes.own.offer.called
    liveness.tick((left_s + 1) * S)
    assert writes.own.offer.called


def test_provider_has_time_to_return_after_a_firewall_opens() -> None:
    harness = LeaseHarness()
    harness.attach()
    harness.sessions.tick(9 * S)
    (held,) = harness.sessions
    harness.sessions.record_port_test(held, "remote", "closed", 9 * S)

    for second, last in ((60, Suspect), (70, Suspect), (71, Expire)):
        harness.sessions.record_port_test(held, "remote", "open", second * S)
        harness.sessions.tick(second * S)
        assert type(harness.proposed[-1]) is last


@pytest.mark.parametrize(("host", "last"), [("127.0.0.1", Expire), ("remote", Suspect)])
def test_refusal_after_a_reset_counts_only_on_loopback(host: str, last: type) -> None:
    harness = LeaseHarness()
    harness.attach()
    harness.sessions.test_port = lambda held: harness.sessions.record_port_test(
        held, host, "closed", 0
    )
    harness.connection.was_reset = True

    harness.sessions.begin_grace_period(harness.connection, "s", 0)

    harness.sessions.tick(2 * S)
    assert type(harness.proposed[-1]) is last


def test_renewals_keep_a_session_without_a_connection_alive() -> None:
    harness = LeaseHarness()
    held = harness.sessions.track("lease", 1, ttl_ms=3000, grace_ms=3000, connection=None, now_ns=0)

    harness.sessions.renew(held, 2 * S)
    harness.sessions.tick(4 * S)
    assert harness.proposed == []

    harness.sessions.tick(5 * S)
    assert [type(c) for c in harness.proposed] == [Suspect]


def test_previous_connection_is_notified_of_a_move() -> None:
    harness = LeaseHarness()
    harness.attach()
    old, harness.connection = harness.connection, Connection()

    harness.attach(attachment=2)

    assert old.notifications == ["moved"]
    assert harness.connection.notifications == []


def test_reattach_on_the_same_connection_sends_no_notice() -> None:
    harness = LeaseHarness()
    harness.attach()

    harness.attach(attachment=2)

    assert harness.connection.notifications == []


def test_connection_is_notified_only_of_its_own_expiry() -> None:
    harness = LeaseHarness()
    harness.attach(attachment=2)

    harness.sessions.untrack_expired("s", 1)
    assert harness.connection.notifications == []
    assert harness.sessions.find("s") is not None

    harness.sessions.untrack_expired("s", 2)
    assert harness.connection.notifications == ["expired"]
    assert harness.sessions.find("s") is None


def test_repeated_attaches_use_bounded_memory() -> None:
    harness = LeaseHarness()

    for attachment in range(10_000):
        harness.attach(ttl_s=86_400, attachment=attachment)

    assert len(harness.sessions.schedule._heap) < 2_000
    harness.connection.last_contact_ns = 0
    harness.sessions.tick(86_400 * S)
    assert [type(c) for c in harness.proposed] == [Suspect]
