"""Tests for the writes that a follower forwards to the leader."""

import pytest

from tests.unit.server.registry.recorders import RecordingOwner
from waypost._base.protocol.native.commands import Command, Deregister, Origin, encode_part
from waypost._server.registry.writes.forwarding import HOLD_NS, RESPONSE_TIMEOUT_NS, Forwarding
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import FORWARD, Forward, Forwarded, ForwardFailed
from waypost.errors import Overloaded, TimedOut, Unavailable

PART: list[Command] = [Deregister("orders", "o-1")]


class Follower:
    """A follower that records its messages to the leader."""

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
        """Advance the clock in ticks of 50 ms."""
        while self.now < until:
            self.now = min(until, self.now + 50_000_000)
            self.forwarding.tick(self.now, leader)

    def offer(self, request_id: int, seq: int = 0) -> None:
        origin = Origin("c", seq) if seq else None
        self.forwarding.offer(encode_part(PART), PART, self.owner, request_id, origin)


def test_forwarded_writes_complete_when_applied_locally() -> None:
    follower = Follower()
    follower.offer(1)
    follower.offer(2, seq=9)

    follower.forwarding.flush(5)
    ((nid, forward),) = follower.sent
    assert nid == 5
    assert forward.parts == [encode_part(PART)] * 2
    assert forward.origins == [None, Origin("c", 9)]
    follower.forwarding.forwarded(Forwarded(forward.request_id, 30, [[0], [1]], [30, 12]), 29)
    assert follower.owner.responses == []
    follower.forwarding.applied(30)

    assert follower.owner.responses == [(1, 30, [0]), (2, 12, [1])]
    assert follower.forwarding.waiting_commands == follower.forwarding.waiting_bytes == 0


def test_only_writes_with_an_origin_are_resent_to_a_new_leader() -> None:
    follower = Follower()
    follower.offer(1)
    follower.offer(2, seq=9)
    follower.forwarding.flush(5)

    follower.forwarding.leader_lost(new_leader=6)
    follower.forwarding.flush(6)

    ((request_id, error),) = follower.owner.errors
    assert request_id == 1
    assert isinstance(error, TimedOut)
    nid, again = follower.sent[-1]
    assert nid == 6
    assert again.origins == [Origin("c", 9)]
    follower.forwarding.forwarded(Forwarded(again.request_id, 31, [[0]]), 31)
    assert follower.owner.responses == [(2, 31, [0])]


def test_late_response_of_the_old_leader_is_ignored() -> None:
    follower = Follower()
    follower.offer(2, seq=9)
    follower.forwarding.flush(5)
    first = follower.sent[0][1]
    follower.forwarding.leader_lost(new_leader=6)
    follower.forwarding.flush(6)
    second = follower.sent[1][1]

    follower.forwarding.forwarded(Forwarded(second.request_id, 31, [[0]]), 31)
    follower.forwarding.forwarded(Forwarded(first.request_id, 30, [[0]]), 31)

    assert follower.owner.responses == [(2, 31, [0])]


def test_write_without_a_leader_is_held_and_then_refused() -> None:
    follower = Follower()
    follower.offer(1)

    follower.wait(HOLD_NS)
    assert follower.owner.errors == []
    follower.wait(HOLD_NS + 1)

    ((_, error),) = follower.owner.errors
    assert type(error) is Unavailable
    assert "was not applied" in error.message
    assert follower.sent == []


def test_forwarded_write_times_out_if_no_new_leader_appears() -> None:
    follower = Follower()
    follower.offer(1, seq=8)
    follower.forwarding.flush(5)
    follower.forwarding.leader_lost()
    follower.offer(2, seq=9)

    follower.wait(HOLD_NS + 1)

    (unsent, unsent_error), (sent, sent_error) = sorted(follower.owner.errors, reverse=True)
    assert (unsent, type(unsent_error)) == (2, Unavailable)
    assert (sent, type(sent_error)) == (1, TimedOut)


def test_follower_stall_does_not_count_toward_timeouts() -> None:
    follower = Follower()
    follower.offer(1)
    follower.forwarding.flush(5)
    follower.offer(2)
    follower.forwarding.tick(follower.now, 0)

    follower.now += 10 * HOLD_NS
    follower.forwarding.tick(follower.now, 0)

    assert follower.owner.errors == []


def test_failed_send_is_retried() -> None:
    follower = Follower()
    follower.offer(1)
    follower.is_up = False
    follower.forwarding.flush(5)
    assert follower.sent == []

    follower.is_up = True
    follower.forwarding.tick(1, 5)

    assert len(follower.sent) == 1


def test_write_without_a_response_times_out() -> None:
    follower = Follower()
    follower.offer(1)
    follower.forwarding.flush(5)

    follower.wait(RESPONSE_TIMEOUT_NS + 1, 5)

    ((_, error),) = follower.owner.errors
    assert isinstance(error, TimedOut)


def test_overloaded_fails_a_write_and_unavailable_retries_it() -> None:
    follower = Follower()
    follower.offer(1)
    follower.forwarding.flush(5)
    follower.offer(2)
    follower.forwarding.flush(5)
    shed, refused = (forward.request_id for _, forward in follower.sent)

    follower.forwarding.forward_failed(ForwardFailed(shed, "overloaded", "too much"))
    follower.forwarding.forward_failed(ForwardFailed(refused, "unavailable", "not the leader"))
    follower.forwarding.flush(6)

    assert [(request_id, type(error)) for request_id, error in follower.owner.errors] == [
        (1, Overloaded)
    ]
    assert follower.sent[-1][0] == 6


@pytest.mark.slow
def test_backlog_is_sent_in_a_bounded_number_of_messages() -> None:
    follower = Follower()
    for request_id in range(60_000):
        follower.offer(request_id)

    follower.forwarding.flush(5)

    assert len(follower.sent) == 16
    assert follower.forwarding.has_open


def test_response_for_an_earlier_process_is_ignored() -> None:
    before, now = Follower(), Follower(now=1_000_000)
    for follower in (before, now):
        follower.offer(1)
        follower.forwarding.flush(5)
    ((_, forward),) = before.sent

    now.forwarding.forwarded(Forwarded(forward.request_id, 3, [[3]]), 3)

    assert now.owner.responses == []
