"""The token bucket that limits the evictions of a service."""

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._server.catalog.eviction import WINDOW_MS, Bucket, take_budget


@pytest.mark.parametrize(
    ("instances", "granted"), [(1, 1), (5, 5), (6, 5), (16, 5), (17, 6), (20, 6), (1000, 300)]
)
def test_full_bucket_allows_30_percent_or_at_least_five(instances: int, granted: int) -> None:
    assert take_budget(None, instances, instances, 0)[0] == granted


def test_request_for_zero_leaves_the_bucket_unchanged() -> None:
    assert take_budget(None, 10, 0, 7) == (0, None)
    bucket = Bucket(5, 12, 0)
    assert take_budget(bucket, 10, 0, 7) == (0, bucket)


def test_empty_bucket_refills_continuously() -> None:
    granted, bucket = take_budget(None, 1_000, 1_000, 0)
    assert granted == 300

    assert take_budget(bucket, 700, 700, 99)[0] == 0
    assert take_budget(bucket, 700, 700, 100)[0] == 1
    assert take_budget(bucket, 700, 700, 15_000)[0] == 150


def test_full_bucket_adapts_to_the_service_size() -> None:
    _, bucket = take_budget(None, 1_000, 300, 0)

    assert take_budget(bucket, 100, 100, WINDOW_MS - 1)[0] == 100
    assert take_budget(bucket, 100, 100, WINDOW_MS)[0] == 30


def test_shrinking_service_keeps_its_rate() -> None:
    now_ms, left = 0, 1_000
    granted, bucket = take_budget(None, left, left, now_ms)
    left -= granted
    while left:
        now_ms += 1_000
        granted, bucket = take_budget(bucket, left, left, now_ms)
        assert granted == 10
        left -= granted
    assert now_ms == 70_000


def test_growing_service_gets_a_higher_rate() -> None:
    _, bucket = take_budget(None, 10, 5, 0)

    assert take_budget(bucket, 10_000, 10_000, 1_000)[0] == 100


@given(
    st.lists(
        st.tuples(st.integers(0, 40_000), st.integers(0, 200), st.integers(0, 200)), max_size=30
    )
)
def test_window_allows_at_most_two_buckets(
    steps: list[tuple[int, int, int]],
) -> None:
    now_ms = 0
    bucket: Bucket | None = None
    grants: list[tuple[int, int]] = []
    largest = 5
    for later_ms, more, wanted in steps:
        now_ms += later_ms
        instances = wanted + more
        largest = max(largest, -(-instances * 3 // 10))
        granted, bucket = take_budget(bucket, instances, wanted, now_ms)
        assert 0 <= granted <= wanted
        if bucket is not None:
            assert 0 <= bucket.level < bucket.capacity * WINDOW_MS
        grants.append((now_ms, granted))
        # The bucket is always full again after one window.
        assert take_budget(bucket, 100, 100, now_ms + WINDOW_MS)[0] >= 30
    for start_ms, _ in grants:
        within = sum(g for at_ms, g in grants if start_ms <= at_ms <= start_ms + WINDOW_MS)
        assert within <= 2 * largest


@given(st.integers(1, 500), st.lists(st.integers(1, 5_000), max_size=40))
def test_refill_loses_nothing_to_rounding(instances: int, waits: list[int]) -> None:
    granted, bucket = take_budget(None, instances, instances, 0)
    capacity = granted if instances > 5 else max(5, -(-instances * 3 // 10))
    level = Fraction(capacity - granted)
    now_ms, left = 0, instances - granted
    for wait_ms in waits:
        now_ms += wait_ms
        level += Fraction(capacity * wait_ms, 30_000)
        if level >= capacity:
            break
        granted, bucket = take_budget(bucket, instances, left, now_ms)
        assert granted == min(left, int(level))
        level -= granted
        left -= granted
