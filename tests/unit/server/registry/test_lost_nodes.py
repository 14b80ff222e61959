"""The leader expires the sessions of a node that has been unreachable for a whole lease."""

from collections.abc import Iterable

from waypost._base.protocol.native.commands import Command, Expire
from waypost._server.catalog.tables.sessions import Session
from waypost._server.registry.sessions.lost_nodes import LOOK_NS, MOVED_MIN, LostNodes, NodeSessions

S = 1_000_000_000


class Leader:
    """A leader ``a``, and the sessions that each node owns."""

    def __init__(self) -> None:
        self.last_contact: dict[str, int] = {}
        self.sessions: dict[str, list[Session]] = {}
        self.proposed: list[Command] = []
        owners = NodeSessions(
            lambda: list(self.sessions),
            self.of,
            lambda name: len(self.sessions[name]),
            lambda name: self.last_contact.get(name, 0),
        )
        self.lost_nodes = LostNodes(
            "a", owners, self.proposed.append, lambda name, attachment, _: Expire(name, attachment)
        )

    def of(self, name: str) -> Iterable[Session]:
        return self.sessions.get(name, ())

    def attach(self, session: str, node: str, ttl_ms: int, attachment: int = 1) -> None:
        entry = Session(session, node, attachment, ttl_ms, 0, [], 64)
        self.sessions.setdefault(node, []).append(entry)

    def run(self, from_s: float, to_s: float) -> None:
        """Run the leader's periodic check from ``from_s`` to ``to_s``."""
        now = int(from_s * S)
        while now <= to_s * S:
            self.lost_nodes.tick(now)
            now += LOOK_NS

    @property
    def expired(self) -> list[tuple[str, int]]:
        return [(each.session, each.attachment) for each in self.proposed if type(each) is Expire]


def test_sessions_of_a_lost_node_expire_after_a_whole_lease() -> None:
    leader = Leader()
    leader.attach("short", "b", 2_000, attachment=7)
    leader.attach("long", "b", 10_000, attachment=8)
    leader.lost_nodes.begin(0)
    leader.last_contact["b"] = 5 * S

    leader.run(5, 6.9)
    assert leader.expired == []
    leader.run(7, 7.5)
    assert leader.expired == [("short", 7)]
    leader.run(7.5, 14.9)
    assert ("long", 8) not in leader.expired
    leader.run(15, 15.5)
    assert ("long", 8) in leader.expired


def test_new_leader_grants_every_session_a_whole_lease() -> None:
    leader = Leader()
    leader.attach("s", "b", 2_000)
    leader.lost_nodes.begin(100 * S)  # The leader has had no contact with b.

    leader.run(100, 101.9)
    assert leader.expired == []
    leader.run(102, 102.5)
    assert leader.expired == [("s", 1)]


def test_sessions_of_reachable_nodes_are_not_expired() -> None:
    leader = Leader()
    leader.attach("theirs", "b", 500)
    leader.attach("own", "a", 500)
    leader.lost_nodes.begin(0)
    now = 0.0
    while now < 10:
        leader.last_contact["b"] = int(now * S)
        leader.run(now, now)
        now += 0.25

    assert leader.expired == []


def test_leader_stall_does_not_count_toward_leases() -> None:
    leader = Leader()
    leader.attach("s", "b", 2_000)
    leader.lost_nodes.begin(0)
    leader.lost_nodes.stalled(60 * S, 60 * S)

    leader.run(60, 61.9)
    assert leader.expired == []


def test_stalls_of_a_long_serving_leader_do_not_count_toward_leases() -> None:
    leader = Leader()
    leader.attach("s", "b", 10_000)
    leader.lost_nodes.begin(0)
    leader.last_contact["b"] = 100 * S

    for second in range(101, 109):
        leader.lost_nodes.stalled(S, second * S)
        leader.run(second, second)

    leader.run(108, 117.9)
    assert leader.expired == []
    leader.run(118, 118.5)
    assert ("s", 1) in leader.expired


def test_uncommitted_expiry_is_proposed_again() -> None:
    leader = Leader()
    leader.attach("s", "b", 500)
    leader.lost_nodes.begin(0)

    leader.run(0, 20)

    assert len(leader.expired) > 1
    assert set(leader.expired) == {("s", 1)}


def test_leases_stop_while_many_clients_move_to_other_nodes() -> None:
    leader = Leader()
    for number in range(30 * MOVED_MIN + 1):
        leader.attach(f"s-{number}", "b", 10_000)
    leader.lost_nodes.begin(0)

    for second in range(30):
        leader.run(second, second + 0.9)
        del leader.sessions["b"][-MOVED_MIN:]
    leader.run(30, 41)
    assert leader.expired == []
    leader.run(41, 43)
    assert leader.expired == [("s-0", 1)]


def test_slowly_moving_sessions_cannot_stop_leases_for_long() -> None:
    leader = Leader()
    for number in range(70 * MOVED_MIN):
        leader.attach(f"s-{number}", "b", 600_000 if number else 10_000)
    leader.lost_nodes.begin(0)

    for second in range(0, 134, 2):
        leader.run(second, second + 1.9)
        del leader.sessions["b"][-MOVED_MIN:]

    assert set(leader.expired) == {("s-0", 1)}


def test_expired_sessions_do_not_count_as_moved() -> None:
    leader = Leader()
    leader.attach("long", "b", 3_000)
    for number in range(2 * MOVED_MIN):
        leader.attach(f"s-{number}", "b", 1_000)
    leader.lost_nodes.begin(0)

    leader.run(0, 1)
    del leader.sessions["b"][1:]
    leader.run(1.25, 3)

    assert ("long", 1) in leader.expired
