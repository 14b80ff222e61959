from collections.abc import Iterable

from waypost._protocol.commands import Command, Expire
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.sessions import Session
from waypost._server.registry.sessions.eviction_pause import EvictionPause
from waypost._server.registry.sessions.lost_nodes import LOOK_NS, MOVED_MIN, LostNodes, NodeSessions

S = 1_000_000_000


class World:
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
        self.absences = LostNodes("a", owners, self.proposed.append, EvictionPause(Catalog, int))

    def of(self, name: str) -> Iterable[Session]:
        return self.sessions.get(name, ())

    def attach(self, session: str, node: str, ttl_ms: int, attachment: int = 1) -> None:
        held = Session(session, node, attachment, ttl_ms, 0, [], 64)
        self.sessions.setdefault(node, []).append(held)

    def look(self, seconds: float, until: float) -> None:
        """Let the leader look several times, from ``seconds`` on."""
        now = int(seconds * S)
        while now <= until * S:
            self.absences.tick(now)
            now += LOOK_NS

    @property
    def expired(self) -> list[tuple[str, int]]:
        return [(each.session, each.attachment) for each in self.proposed if type(each) is Expire]


def test_the_sessions_of_a_lost_node_end_after_a_whole_lease_without_it() -> None:
    world = World()
    world.attach("short", "b", 2_000, attachment=7)
    world.attach("long", "b", 10_000, attachment=8)
    world.absences.begin(0)
    world.last_contact["b"] = 5 * S

    world.look(5, 6.9)
    assert world.expired == []
    world.look(7, 7.5)
    assert world.expired == [("short", 7)]
    world.look(7.5, 14.9)
    assert ("long", 8) not in world.expired
    world.look(15, 15.5)
    assert ("long", 8) in world.expired


def test_a_new_leader_grants_every_session_a_whole_lease_first() -> None:
    world = World()
    world.attach("s", "b", 2_000)
    world.absences.begin(100 * S)  # and b was never heard

    world.look(100, 101.9)
    assert world.expired == []
    world.look(102, 102.5)
    assert world.expired == [("s", 1)]


def test_a_node_that_is_heard_keeps_its_sessions_and_the_leader_its_own() -> None:
    world = World()
    world.attach("theirs", "b", 500)
    world.attach("own", "a", 500)
    world.absences.begin(0)
    now = 0.0
    while now < 10:
        world.last_contact["b"] = int(now * S)
        world.look(now, now)
        now += 0.25

    assert world.expired == []


def test_time_in_which_the_leader_stood_still_is_held_against_nobody() -> None:
    world = World()
    world.attach("s", "b", 2_000)
    world.absences.begin(0)
    world.absences.stalled(60 * S)

    world.look(60, 61.9)
    assert world.expired == []


def test_uncommitted_expiry_is_proposed_again() -> None:
    world = World()
    world.attach("s", "b", 500)
    world.absences.begin(0)

    world.look(0, 20)

    assert len(world.expired) > 1
    assert set(world.expired) == {("s", 1)}


def test_leases_stop_while_many_clients_move_to_other_nodes() -> None:
    world = World()
    for number in range(30 * MOVED_MIN + 1):
        world.attach(f"s-{number}", "b", 10_000)
    world.absences.begin(0)

    for second in range(30):
        world.look(second, second + 0.9)
        del world.sessions["b"][-MOVED_MIN:]
    world.look(30, 41)
    assert world.expired == []
    world.look(41, 43)
    assert world.expired == [("s-0", 1)]


def test_sessions_that_leave_in_small_groups_cannot_stop_the_leases_for_long() -> None:
    world = World()
    for number in range(70 * MOVED_MIN):
        world.attach(f"s-{number}", "b", 600_000 if number else 10_000)
    world.absences.begin(0)

    for second in range(0, 134, 2):
        world.look(second, second + 1.9)
        del world.sessions["b"][-MOVED_MIN:]

    assert set(world.expired) == {("s-0", 1)}


def test_expired_sessions_do_not_count_as_moved() -> None:
    world = World()
    world.attach("long", "b", 3_000)
    for number in range(2 * MOVED_MIN):
        world.attach(f"s-{number}", "b", 1_000)
    world.absences.begin(0)

    world.look(0, 1)
    del world.sessions["b"][1:]
    world.look(1.25, 3)

    assert ("long", 1) in world.expired
