"""The limit below which a node warns about its free disk space."""

import pytest

from waypost._server.features.diagnostics.disk_space import is_low


@pytest.mark.parametrize(
    ("total_mib", "limit_mib"), [(64, 16), (1_000, 100), (10_000, 1_000), (1_000_000, 2_048)]
)
def test_limit_is_a_tenth_of_the_disk_within_bounds(total_mib: int, limit_mib: int) -> None:
    assert is_low(total_mib << 20, (limit_mib - 1) << 20)
    assert not is_low(total_mib << 20, (limit_mib + 1) << 20)
