"""Full garbage collections run while they are cheap, or when the heap has grown unexpectedly."""

import pytest

from waypost._server.garbage import is_full_collection_due


@pytest.mark.parametrize(
    ("blocks", "connections", "is_due"),
    [(400_100, 0, False), (420_000, 0, True), (3_000_000, 10_000, False), (3_000_000, 10, True)],
    ids=["no growth", "cheap", "explained by connections", "unexplained"],
)
def test_full_collection_is_due(blocks: int, connections: int, is_due: bool) -> None:
    assert is_full_collection_due(blocks, 400_000, 0.001, connections) == is_due
