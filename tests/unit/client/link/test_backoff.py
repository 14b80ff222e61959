"""Tests for retry delays, and for the decision to fail over to another node."""

from collections.abc import Callable

from waypost._base.net.backoff import Backoff
from waypost._client.link import request_sender
from waypost._client.link.retry import BACKOFF, MOVE_AFTER_MS, Retry
from waypost.errors import Overloaded, ReadOnly, Unavailable

NO_LEADER = Unavailable("no leader")


def retry(leave: Callable[[], None] = lambda: None, random: float = 0.0) -> Retry:
    return Retry(lambda: None, leave, random=lambda: random)


def test_first_request_retry_is_immediate_and_later_ones_jitter() -> None:
    waits = request_sender.BACKOFF

    assert waits.wait_ms(0, 0.99) == 0
    assert 0 <= waits.wait_ms(1, 0.0) <= waits.wait_ms(1, 0.99) < 100
    assert waits.wait_ms(50, 0.99) <= 200


def test_delay_after_overload_is_at_least_retry_after() -> None:
    error = Overloaded("too much", retry_after=0.5)

    assert BACKOFF.wait_ms(0, 0.0, error) == 500
    assert 500 <= BACKOFF.wait_ms(1, 0.99, error) <= 625


def test_delay_grows_with_jitter_up_to_the_cap() -> None:
    longest, shortest = retry(random=1 - 1e-9), retry()

    waits = [longest.failed(NO_LEADER, 0) for _ in range(12)]

    assert waits[:4] == [74, 124, 224, 424]
    assert max(waits) < BACKOFF.min_ms + BACKOFF.cap_ms
    assert {shortest.failed(NO_LEADER, 0) for _ in range(12)} == {BACKOFF.min_ms}


def test_success_resets_the_failures() -> None:
    failovers: list[None] = []
    work = retry(lambda: failovers.append(None), random=1 - 1e-9)
    for _ in range(9):
        work.failed(NO_LEADER, 0)

    work.succeeded()

    assert (work.failures, work.error) == (0, None)
    assert work.failed(NO_LEADER, 10_000) == 74
    assert not failovers


def test_failover_needs_failures_for_longer_than_an_election() -> None:
    now_ms = 0
    moves: list[int] = []
    work = retry(lambda: moves.append(now_ms))

    for now_ms in range(0, 5 * MOVE_AFTER_MS + 1, 100):
        work.failed(NO_LEADER, now_ms)

    assert moves == [n * MOVE_AFTER_MS for n in range(1, 6)]


def test_overloaded_or_read_only_node_causes_no_failover() -> None:
    """A failover would only move the session, and its load, to another node."""
    failovers: list[None] = []
    for error in (Overloaded("too many", retry_after=0.5), ReadOnly("disk full")):
        work = retry(lambda: failovers.append(None))
        for now_ms in (0, 10_000):
            work.failed(error, now_ms)
        assert work.failures == 2
    assert not failovers


def test_backoff_honors_retry_after() -> None:
    assert retry().failed(Overloaded("too many", retry_after=3.0), 0) == 3000


def test_delay_grows_by_its_factor_up_to_the_cap() -> None:
    backoff = Backoff(base_ms=400, cap_ms=1_000, growth=1.5)

    waits = [backoff.wait_ms(failures, jitter=1) for failures in (0, 1, 2, 3, 4, 10**9)]

    assert waits == [0, 400, 600, 900, 1_000, 1_000]
