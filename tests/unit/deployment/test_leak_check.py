"""The growth check of ``tests/system/deployment`` detects leaks, but not warm-up or noise."""

from collections.abc import Callable

import pytest

from tests.system.deployment.growth import TOLERANCES, find_growth


def findings(quantity: str, value_at: Callable[[int], float], minutes: int = 120) -> list[str]:
    """Check one sample per minute, in which all other quantities are constant."""
    constant = {name: {"a": 50.0} for name in TOLERANCES}
    return find_growth([constant | {quantity: {"a": value_at(each)}} for each in range(minutes)])


@pytest.mark.parametrize("quantity", TOLERANCES)
def test_increase_of_ten_per_hour_is_growth(quantity: str) -> None:
    (finding,) = findings(quantity, lambda minute: 50 + minute // 6)

    assert finding.startswith(f"{quantity} of a grew")


@pytest.mark.parametrize(
    "value_at",
    [
        lambda minute: min(minute, 60),
        lambda minute: minute % 7 * 5,
        lambda minute: minute // 119 * 99,
    ],
    ids=["warm-up", "fluctuation", "peak"],
)
def test_bounded_change_is_no_growth(value_at: Callable[[int], float]) -> None:
    assert findings("memory_mib", value_at) == []


def test_too_few_samples_fail() -> None:
    assert findings("tokens", lambda _: 1, minutes=5) != []
    assert findings("tokens", lambda _: 1, minutes=6) == []
