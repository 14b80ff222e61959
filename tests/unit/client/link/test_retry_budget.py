"""Tests for the token bucket that limits a client's retries."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._client.link.request_sender import TOKENS_MAX, RequestRetryBudget


def test_retries_add_about_a_fifth_to_the_load() -> None:
    budget = RequestRetryBudget(0)
    sent = retried = 0

    for ms in range(0, 10_000, 1):  # One request fails every millisecond.
        sent += 1
        budget.earn(ms)
        retried += budget.spend(ms)

    assert retried <= 0.2 * sent + TOKENS_MAX + 3 * 10 + 1


def test_infrequent_requests_can_always_retry() -> None:
    budget = RequestRetryBudget(0)

    for ms in range(0, 100_000, 1000):
        budget.earn(ms)
        assert budget.spend(ms)
        assert budget.spend(ms)
        assert budget.spend(ms)


def test_empty_budget_refills_over_time() -> None:
    budget = RequestRetryBudget(0)
    while budget.spend(0):
        pass

    assert not budget.spend(100)
    assert budget.spend(1000)


def test_stopped_or_reversed_clock_earns_no_tokens() -> None:
    budget = RequestRetryBudget(10_000)
    while budget.spend(10_000):
        pass

    assert not budget.spend(9_000)
    assert not budget.spend(10_000)


@pytest.mark.slow
@given(st.lists(st.tuples(st.booleans(), st.integers(0, 2000))))
def test_budget_is_never_overdrawn(steps: list[tuple[bool, int]]) -> None:
    budget = RequestRetryBudget(0)
    now = spent = earned = 0

    for is_request, passed in steps:
        now += passed
        if is_request:
            earned += 1
            budget.earn(now)
        else:
            spent += budget.spend(now)

    assert spent <= TOKENS_MAX + 0.2 * earned + 3 * now / 1000 + 1e-6
