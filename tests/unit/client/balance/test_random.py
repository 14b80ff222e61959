"""Tests for the random policy."""

from collections import Counter
from random import Random

import pytest

from tests.unit.client.balance.records import record
from waypost._client.balance.pool import ServicePool

# The critical values for p = 0.001, at 19 and 24 degrees of freedom.
CHI_SQUARE_19 = 43.8
CHI_SQUARE_24 = 51.2


def pool_of(n: int, seed: int) -> ServicePool:
    pool = ServicePool("random", random=Random(seed).random, clock=lambda: 0)
    pool.replace([record(f"i{i:02}") for i in range(n)])
    return pool


def chi_square(counts: Counter[object], cells: int) -> float:
    expected = counts.total() / cells
    # Cells that were never hit are not in the counter.
    missed = (cells - len(counts)) * expected
    return missed + sum((seen - expected) ** 2 / expected for seen in counts.values())


@pytest.mark.parametrize("seed", range(5))
def test_picks_are_uniform(seed: int) -> None:
    pool = pool_of(20, seed)

    picks: Counter[object] = Counter(pool.pick().id for _ in range(20_000))

    assert chi_square(picks, 20) < CHI_SQUARE_19


@pytest.mark.parametrize("seed", range(5))
def test_consecutive_picks_are_independent(seed: int) -> None:
    pool = pool_of(5, seed)

    pairs: Counter[object] = Counter((pool.pick().id, pool.pick().id) for _ in range(20_000))

    assert chi_square(pairs, 25) < CHI_SQUARE_24


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_retries_are_uniform_over_untried_instances(seed: int) -> None:
    pool = pool_of(21, seed)

    picks: Counter[object] = Counter(pool.pick_except({"i03"}).id for _ in range(20_000))

    assert "i03" not in picks
    assert chi_square(picks, 20) < CHI_SQUARE_19


def test_nonzero_weights_are_ignored() -> None:
    pool = ServicePool("random", random=Random(1).random, clock=lambda: 0)
    pool.replace([record("a", weight=1), record("b", weight=9), record("c", weight=0)])

    picks = Counter(pool.pick().id for _ in range(10_000))

    assert picks.keys() == {"a", "b"}
    assert 4_800 < picks["a"] < 5_200


def test_largest_random_number_picks_last_instance() -> None:
    for n in (1, 2, 3, 1_000):
        pool = ServicePool("random", random=lambda: 1 - 2**-53, clock=lambda: 0)
        pool.replace([record(f"i{i:04}") for i in range(n)])

        assert pool.pick() is pool.endpoints[-1]
