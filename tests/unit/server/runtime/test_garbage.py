"""Full garbage collections run while they are cheap, or when the heap has grown unexpectedly."""

import pytest

from waypost._server.runtime.garbage import is_full_collection_due


@pytest.mark.parametrize(
    ("blocks", "connections", "is_due"),
    [(400_100, 0, False), (420_000, 0, True), (3_000_000, 10_000, False), (3_000_000, 10, True)],
    ids=["no growth", "cheap", "explained by connections", "unexplained"],
)
def test_full_collection_is_due(blocks: int, connections: int, is_due: bool) -> None:
    assert is_full_collection_due(blocks, 400_000, 0.001, connections, 1) == is_due


@pytest.mark.parametrize(
    ("since_s", "connections", "is_due"),
    [(10, 10, False), (600, 10, True), (600, 10_000, False)],
    ids=["recently collected", "collected long ago", "explained by connections"],
)
def test_slow_growth_of_a_large_heap_is_collected(
    since_s: float, connections: int, is_due: bool
) -> None:
    assert is_full_collection_due(750_000, 700_000, 0.03, connections, since_s) == is_due
