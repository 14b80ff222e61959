from waypost._protocol.commands import Command, Deregister, Origin, Outcome, encode_part
from waypost._server.registry.writes.forwarding import HOLD_NS, RESPONSE_TIMEOUT_NS, Forwarding
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import FORWARD, Forward, Forwarded, ForwardFailed
from waypost.errors import Overloaded, TimedOut, Unavailable, WaypostError

PART: list[Command] = [Deregister("orders", "o-1")]


class RecordingOwner:
    """An owner that remembers the outcomes of its writes."""

    def __init__(self) -> None:
        self.responses: list[tuple[int, int, list[Outcome]]] = []
        self.errors: list[tuple[int, WaypostError]] = []

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        self.responses.append((request_id, revision, outcomes))

    def failed(self, request_id: int, error: WaypostError) -> None:
        self.errors.append((request_id, error))


class World:
    """A follower whose messages to leaders are kept."""

    def __init__(self, now: int = 0) -> None:
        self.now = now
        self.sent: list[tuple[int, Forward]] = []
        self.is_up = True
        self.forwarding = Forwarding(self._send, lambda: self.now)
        self.owner = RecordingOwner()

    def _send(self, nid: int, kind: int, body: bytes) -> bool:
        assert kind == FORWARD
        if self.is_up:
            self.sent.append((nid, peer_frames.decode_forward(body)))
        return self.is_up

    def wait(self, until: int, leader: int = 0) -> None:
        """Let time pass, in ticks."""
        while self.now < until:
            self.now = min(until, self.now + 50_000_000)
            self.forwarding.tick(self.now, leader)

    def offer(self, request_id: int, seq: int = 0) -> None:
        origin = Origin("c", seq) if seq else None
        self.forwarding.offer(encode_part(PART), PART, self.owner, request_id, origin)


def test_queued_writes_are_forwarded_together_and_complete_when_applied_locally() -> None:
    world = World()
    world.offer(1)
    world.offer(2, seq=9)

    world.forwarding.flush(5)
    ((nid, forward),) = world.sent
    assert nid == 5
    assert forward.parts == [encode_part(PART)] * 2
    assert forward.origins == [None, Origin("c", 9)]
    world.forwarding.forwarded(Forwarded(forward.request_id, 30, [[0], [1]], [30, 12]), 29)
    assert world.owner.responses == []
    world.forwarding.applied(30)

    assert world.owner.responses == [(1, 30, [0]), (2, 12, [1])]
    assert world.forwarding.waiting_commands == world.forwarding.waiting_bytes == 0


def test_when_the_leader_is_lost_only_what_has_an_origin_is_said_again() -> None:
    world = World()
    world.offer(1)
    world.offer(2, seq=9)
    world.forwarding.flush(5)

    world.forwarding.leader_lost(but=6)
    world.forwarding.flush(6)

    ((request_id, error),) = world.owner.errors
    assert request_id == 1
    assert isinstance(error, TimedOut)
    nid, again = world.sent[-1]
    assert nid == 6
    assert again.origins == [Origin("c", 9)]
    world.forwarding.forwarded(Forwarded(again.request_id, 31, [[0]]), 31)
    assert world.owner.responses == [(2, 31, [0])]


def test_a_late_answer_of_the_lost_leader_answers_nobody_twice() -> None:
    world = World()
    world.offer(2, seq=9)
    world.forwarding.flush(5)
    first = world.sent[0][1]
    world.forwarding.leader_lost(but=6)
    world.forwarding.flush(6)
    second = world.sent[1][1]

    world.forwarding.forwarded(Forwarded(second.request_id, 31, [[0]]), 31)
    world.forwarding.forwarded(Forwarded(first.request_id, 30, [[0]]), 31)

    assert world.owner.responses == [(2, 31, [0])]


def test_without_a_leader_a_write_is_held_and_then_certainly_not_made() -> None:
    world = World()
    world.offer(1)

    world.wait(HOLD_NS)
    assert world.owner.errors == []
    world.wait(HOLD_NS + 1)

    ((_, error),) = world.owner.errors
    assert type(error) is Unavailable
    assert "was not applied" in error.message
    assert world.sent == []


def test_forwarded_write_times_out_if_no_new_leader_appears() -> None:
    world = World()
    world.offer(1, seq=8)
    world.forwarding.flush(5)
    world.forwarding.leader_lost()
    world.offer(2, seq=9)

    world.wait(HOLD_NS + 1)

    (unsent, never), (sent, doubt) = sorted(world.owner.errors, reverse=True)
    assert (unsent, type(never)) == (2, Unavailable)
    assert (sent, type(doubt)) == (1, TimedOut)


def test_the_time_that_this_node_stood_still_counts_against_nobody() -> None:
    world = World()
    world.offer(1)
    world.forwarding.flush(5)
    world.offer(2)
    world.forwarding.tick(world.now, 0)

    world.now += 10 * HOLD_NS
    world.forwarding.tick(world.now, 0)

    assert world.owner.errors == []


def test_a_link_that_takes_nothing_is_tried_again() -> None:
    world = World()
    world.offer(1)
    world.is_up = False
    world.forwarding.flush(5)
    assert world.sent == []

    world.is_up = True
    world.forwarding.tick(1, 5)

    assert len(world.sent) == 1


def test_an_answer_that_does_not_come_is_in_doubt() -> None:
    world = World()
    world.offer(1)
    world.forwarding.flush(5)

    world.wait(RESPONSE_TIMEOUT_NS + 1, 5)

    ((_, error),) = world.owner.errors
    assert isinstance(error, TimedOut)


def test_write_fails_if_the_leader_is_overloaded_and_is_retried_if_unavailable() -> None:
    world = World()
    world.offer(1)
    world.forwarding.flush(5)
    world.offer(2)
    world.forwarding.flush(5)
    shed, refused = (forward.request_id for _, forward in world.sent)

    world.forwarding.forward_failed(ForwardFailed(shed, "overloaded", "too much"))
    world.forwarding.forward_failed(ForwardFailed(refused, "unavailable", "not the leader"))
    world.forwarding.flush(6)

    assert [(request_id, type(error)) for request_id, error in world.owner.errors] == [
        (1, Overloaded)
    ]
    assert world.sent[-1][0] == 6


def test_a_large_backlog_leaves_in_several_messages_and_a_bounded_number_at_once() -> None:
    world = World()
    for request_id in range(60_000):
        world.offer(request_id)

    world.forwarding.flush(5)

    assert len(world.sent) == 16
    assert world.forwarding.has_open


def test_an_answer_to_an_earlier_process_of_this_node_answers_nothing_of_this_one() -> None:
    before, now = World(), World(now=1_000_000)
    for world in (before, now):
        world.offer(1)
        world.forwarding.flush(5)
    ((_, forward),) = before.sent

    now.forwarding.forwarded(Forwarded(forward.request_id, 3, [[3]]), 3)

    assert now.owner.responses == []
