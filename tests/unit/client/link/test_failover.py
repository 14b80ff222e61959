"""Tests for the order of addresses and the delays when a client reconnects."""

from collections.abc import Iterator
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._base.protocol.access.addresses import ADDRESSES_MAX, Address
from waypost._client.link.failover import BACKOFF, LIVED_MS, NodeFailover, unreachable

A, B, C = (Address(name, 1) for name in "abc")


def almost_one() -> float:
    return 1 - 1e-9


def failed_round(failover: NodeFailover, count: int) -> list[int]:
    """Fail ``count`` attempts, and return the delay before each of them."""
    waits = []
    for _ in range(count):
        attempt = failover.next()
        waits.append(attempt.wait_ms)
        failover.failed(attempt.address, "connection refused")
    return waits


def tried(failover: NodeFailover) -> Iterator[Address]:
    while True:
        attempt = failover.next()
        failover.failed(attempt.address, "connection refused")
        yield attempt.address


def test_first_round_tries_every_address_without_delay() -> None:
    failover = NodeFailover([A, B, C], Random(1).random)

    addresses = tried(failover)

    assert {next(addresses) for _ in range(3)} == {A, B, C}
    assert failover.has_tried_all


def test_delay_doubles_after_the_first_round() -> None:
    failover = NodeFailover([A, B], almost_one)

    assert failed_round(failover, 6) == [0, 0, 49, 99, 199, 399]


def test_connect_timeout_doubles_until_a_connection_lasts() -> None:
    failover = NodeFailover([A, B], almost_one)

    factors = []
    for _ in range(10):
        attempt = failover.next()
        factors.append(attempt.timeout_factor)
        failover.failed(attempt.address, "connected, but not welcomed within 1 s")
    failover.lost(failover.next().address, "closed by the registry", LIVED_MS)

    assert factors == [1, 1, 2, 2, 4, 4, 8, 8, 8, 8]
    assert failover.next().timeout_factor == 1


def test_delay_doubles_up_to_its_cap() -> None:
    failover = NodeFailover([A], almost_one)

    waits = failed_round(failover, 40)

    assert waits[:8] == [0, 49, 99, 199, 399, 799, 1599, BACKOFF.cap_ms - 1]
    assert set(waits[8:]) == {BACKOFF.cap_ms - 1}


def test_short_lease_caps_the_reconnect_delay() -> None:
    failover = NodeFailover([A], almost_one)
    failover.limit_delay(300)

    waits = failed_round(failover, 40)

    assert waits[:4] == [0, 49, 99, 199]
    assert set(waits[4:]) == {299}


@pytest.mark.slow
@given(st.integers(0, 2**32), st.integers(1, 5), st.integers(1, 60))
def test_delays_are_capped_and_addresses_take_turns(seed: int, count: int, failures: int) -> None:
    addresses = [Address(f"h{n}", 1) for n in range(count)]
    failover = NodeFailover(addresses, Random(seed).random)

    seen = []
    for _ in range(failures):
        attempt = failover.next()
        assert 0 <= attempt.wait_ms <= BACKOFF.cap_ms
        seen.append(attempt.address)
        failover.failed(attempt.address, "why")

    for start in range(len(seen) - count + 1):
        assert set(seen[start : start + count]) == set(addresses)


def test_clients_start_at_different_addresses() -> None:
    random = Random(7)

    firsts = [NodeFailover([A, B, C], random.random).next().address for _ in range(300)]

    assert all(70 <= firsts.count(address) <= 130 for address in (A, B, C))


def test_reconnect_after_a_lasting_connection_is_immediate() -> None:
    failover = NodeFailover([A, B], almost_one)
    failed_round(failover, 5)
    attempt = failover.next()

    failover.lost(attempt.address, "closed", LIVED_MS)

    assert failover.next().wait_ms == 0
    assert failover.next().address != attempt.address
    assert not failover.has_tried_all


def test_short_lived_connection_counts_as_a_failure() -> None:
    failover = NodeFailover([A], almost_one)

    for _ in range(3):
        failover.lost(A, "closed", LIVED_MS - 1)

    assert failover.next().wait_ms == 199


def test_failure_reason_is_recorded_per_address() -> None:
    failover = NodeFailover([A], almost_one)

    failover.failed(A, "connection refused")

    assert failover.whys == {A: "connection refused"}


def test_moved_sets_the_current_address() -> None:
    failover = NodeFailover([A, B, C], almost_one)
    other = next(address for address in (A, B, C) if address != failover.next().address)

    failover.moved(other)

    assert failover.next().address == other
    assert failover.addresses[0] == other
    assert set(failover.addresses) == {A, B, C}


def test_discovered_addresses_are_tried_along_with_configured_ones() -> None:
    failover = NodeFailover([A], almost_one)

    assert failover.learn([A, B, C]) == [B, C]
    assert failover.learn([A, B, C]) == []

    addresses = tried(failover)
    assert {next(addresses) for _ in range(3)} == {A, B, C}
    failover.learn([B])
    addresses = tried(failover)
    assert {next(addresses) for _ in range(3)} == {A, B, C}


@given(st.integers(0, 2**32))
def test_node_that_is_no_longer_advertised_is_tried_last(seed: int) -> None:
    failover = NodeFailover([A], Random(seed).random)
    failover.learn([A, B, C])

    failover.learn([A, C])

    assert failover.addresses == [A, C, B]


def test_discovery_keeps_the_current_address() -> None:
    random = Random(3)
    failover = NodeFailover([A, B], random.random)
    current = failover.next().address

    failover.learn([Address(f"h{n}", 1) for n in range(20)])

    assert failover.next().address == current


def test_clients_of_one_address_fail_over_to_different_nodes() -> None:
    random = Random(7)
    nexts = []
    for _ in range(300):
        failover = NodeFailover([A], random.random)
        failover.learn([A, B, C])
        failover.failed(A, "gone")
        nexts.append(failover.next().address)

    assert all(110 <= nexts.count(address) <= 190 for address in (B, C))


@pytest.mark.slow
@given(st.integers(0, 2**32), st.lists(st.sets(st.integers(0, 99), max_size=30), max_size=20))
def test_address_list_is_bounded_and_keeps_the_newest_members(
    seed: int, received: list[set[int]]
) -> None:
    failover = NodeFailover([A, B], Random(seed).random)

    for numbers in received:
        current = failover.next().address
        members = [Address(f"h{n}", 1) for n in numbers]
        failover.learn(members)
        assert failover.next().address == current
        assert {A, B, current, *members} <= set(failover.addresses)
        assert len(failover.addresses) == len(set(failover.addresses)) <= ADDRESSES_MAX


def test_unreachable_error_states_each_cause_once() -> None:
    error = unreachable({A: "The token is unknown.", B: "no response", C: "The token is unknown."})

    assert error.message == (
        "Could not connect to the registry at a:1, c:1. The token is unknown. "
        "Could not connect to the registry at b:1: no response."
    )


def test_slow_handshake_selects_the_longest_timeout() -> None:
    failover = NodeFailover([Address(host, 1) for host in "abc"], lambda: 0.0)

    failover.failed(failover.next().address, "no handshake response", is_busy=True)
    failover.failed(failover.next().address, "connection refused")
    assert failover.next().timeout_factor == 8
    failover.lost(failover.next().address, "closed", lived_ms=60_000)
    assert failover.next().timeout_factor == 1


def test_refused_logins_back_off_further_than_failed_connections() -> None:
    address = Address("127.0.0.1", 1)
    failover = NodeFailover([address], lambda: 0.0)

    for _ in range(10):
        failover.failed(address, "expired", is_refused=True)
    assert failover.next().wait_ms == 4_000

    failover.limit_delay(1_000)
    assert failover.next().wait_ms == 800

    failover.failed(address, "connection refused")
    assert failover.next().wait_ms == 0
